"""Proves that the suite fails a client that skips a rule, by switching off each rule of the reference worker."""

from functools import partial

import pytest

import test_contention as contention
import test_faults as faults
import test_locks as locks
import test_security as security
from driver import Workers
from workers.reference import RULES

standby = faults.test_standby_survives_a_lost_session_an_outage_and_a_move
disconnected = faults.test_disconnected_holder_stops_at_its_deadline_and_stays_lost
long_poll = locks.test_waiters_keep_their_positions_beyond_a_long_poll

# The skipped rule, a case that must fail, and a part of its message.
FAILURES = [
    ("keep-alive", locks.test_holder_outlasts_its_ttl_while_other_acquires_wait, "got lost"),
    ("retry-keep-alive", faults.test_holder_survives_a_short_outage_of_its_only_proxy, "got lost"),
    ("leave-frozen-proxy", faults.test_holder_fails_over_from_a_dead_or_frozen_server, "got lost"),
    ("check-deadline", faults.test_paused_holder_has_no_fence, "stale fence"),
    ("check-deadline", contention.test_one_language_contends, "validity overlaps"),
    ("count-from-send", partial(faults.test_delayed_grant_has_no_fence, mode="lease:2000"), "stale fence"),
    ("add-waited", long_poll, "expected acquired for 'a'|expected nothing for 'b'"),
    ("stay-lost", disconnected, "stale fence"),
    ("release-lost", disconnected, "a hold or wait remains"),
    ("repeat-queued", long_poll, "the queue has changed"),
    ("retry-acquire", standby, "expected nothing for 'standby', got error"),
    ("reopen-session", standby, "got error SESSION_EXPIRED"),
    ("follow-move", standby, "got error SESSION_MOVED"),
    ("bound-timeout", faults.test_timeout_bounds_an_acquire_during_an_outage, "got nothing"),
    ("cancel", partial(locks.test_abandoned_acquire_leaves_no_hold, mode="exclusive"), "a hold or wait remains"),
    ("retry-release", faults.test_release_and_cancel_are_delivered_after_an_outage, "a hold or wait remains"),
    ("check-changes", locks.test_revoke_request_and_forced_revoke_reach_the_work, "expected revoke-requested"),
    ("close", locks.test_close_releases_holds_and_waits, "a hold or wait remains"),
    ("exact-fence", locks.test_exclusive_lock_has_one_holder_and_exact_fences, "inexact"),
    ("resume-watch", faults.test_observer_survives_an_outage, "expected leader"),
    ("name-holder", locks.test_busy_error_names_the_holder, "does not name the holder"),
    ("verify-server", security.test_server_of_another_ca_is_rejected, "got acquired"),
    ("reread-token", security.test_token_file_is_read_again, "the new token is not used"),
]


def test_every_rule_has_a_failing_case():
    assert {rule for rule, _, _ in FAILURES} == set(RULES)


@pytest.mark.parametrize("rule, case, message", FAILURES, ids=[rule for rule, _, _ in FAILURES])
def test_skipped_rule_fails_its_case(cluster, name, rule, case, message):
    with Workers(cluster, "reference", SKIP_RULE=rule) as start, pytest.raises(AssertionError, match=message):
        case(cluster, start, name)
