"""The rules in the suite's README. LOCKSTEP_SKIP_RULE switches one off."""

import os

RULES = """
    keep-alive retry-keep-alive leave-frozen-proxy check-deadline count-from-send add-waited stay-lost release-lost
    repeat-queued retry-acquire reopen-session follow-move bound-timeout cancel retry-release check-changes close
    exact-fence resume-watch name-holder verify-server reread-token
    pace-connections keep-handshake reserve-connections drop-silent try-all-addresses resolve-again require-reason
    check-wall-clock survive-clock-step confirm-at-once repair-pem
    check-release excuse-repeat add-session close-idle bound-try
    send-session number-values sort-names all-or-none recheck-set keep-cursor escape report-once
""".split()


def setting(name):
    return os.environ.get(f"LOCKSTEP_{name}")


def follows(rule):
    assert rule in RULES
    return rule != setting("SKIP_RULE")
