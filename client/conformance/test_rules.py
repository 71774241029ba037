"""Proves that the suite fails a client that skips a rule, by switching off each rule of the reference worker."""

from functools import partial

import pytest

import test_contention as contention
import test_faults as faults
import test_features as features
import test_locks as locks
import test_security as security
import test_sessions as sessions
import test_transport as transport
from driver import Workers
from workers.reference.rules import RULES

standby = faults.test_standby_survives_a_lost_session_an_outage_and_a_move
disconnected = faults.test_disconnected_holder_stops_at_its_deadline_and_stays_lost
long_poll = locks.test_waiters_keep_their_positions_beyond_a_long_poll
burst = transport.test_burst_is_paced_and_delays_no_keep_alive_or_release
suspend = partial(transport.test_suspended_holder_has_no_fence_until_it_is_confirmed, mode="exclusive")
unseen_loss = partial(sessions.test_release_reports_a_loss_between_keep_alives, command="run {} {}")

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
    ("pace-connections", burst, "connections were opened at once"),
    ("keep-handshake", transport.test_handshake_outlasts_the_call_that_started_it, "no handshake has finished"),
    ("reserve-connections", burst, "a hold or wait remains|got lost"),
    ("drop-silent", transport.test_silent_connections_are_dropped_together, "a hold or wait remains|'b', got error"),
    ("try-all-addresses", transport.test_holder_fails_over_between_the_addresses_of_a_name, "got lost"),
    ("resolve-again", transport.test_failure_resolves_the_name_again, "got lost"),
    ("require-reason", transport.test_foreign_response_ends_no_session, "got lost|no longer has its fence"),
    ("require-reason", partial(transport.test_foreign_response_is_retried, mode="exclusive"), "got error 404"),
    ("check-wall-clock", suspend, "stale fence"),
    ("survive-clock-step", suspend, "got lost"),
    ("confirm-at-once", suspend, "the hold is not confirmed"),
    ("repair-pem", security.test_concatenated_pem_files_are_read, "got error"),
    ("check-release", unseen_loss, "got released"),
    ("excuse-repeat", transport.test_repeated_release_is_no_loss, "got error LOST"),
    ("add-session", sessions.test_crowd_of_waiters_blocks_no_other_lock, "got error LIMIT"),
    ("add-session", sessions.test_client_holds_more_locks_than_a_session, "got error LIMIT"),
    ("close-idle", sessions.test_idle_session_is_closed, "the idle session is open"),
    ("bound-try", sessions.test_call_timeout_bounds_concurrent_tries, "got nothing"),
    ("send-session", features.test_check_tells_current_tokens_from_stale_ones, "'own', got error"),
    ("number-values", features.test_value_is_updated_while_the_lock_is_held, "the value is stale"),
    ("sort-names", features.test_several_locks_are_taken_in_byte_order, "out of order"),
    ("all-or-none", features.test_several_locks_are_taken_all_or_none, "a hold or wait remains"),
    ("recheck-set", features.test_several_locks_are_lost_with_any_of_them, "lost during the wait"),
    ("keep-cursor", features.test_watch_misses_no_change_while_its_proxies_are_down, "got reset"),
    ("escape", features.test_escaped_text_is_one_segment, "the segment is wrong"),
    ("report-once", features.test_listener_reports_waits_holds_losses_and_retries, "the totals are not"),
]


def test_every_rule_has_a_failing_case():
    assert {rule for rule, _, _ in FAILURES} == set(RULES)


@pytest.mark.parametrize("rule, case, message", FAILURES, ids=[rule for rule, _, _ in FAILURES])
def test_skipped_rule_fails_its_case(cluster, name, rule, case, message):
    with Workers(cluster, "reference", SKIP_RULE=rule) as start, pytest.raises(AssertionError, match=message):
        case(cluster, start, name)


def test_reference_fails_the_http2_case(cluster, name):
    """It speaks only HTTP/1.1, so this rule needs no switch."""
    with Workers(cluster, "reference") as start, pytest.raises(AssertionError, match="the waiters use"):
        transport.test_waiters_share_http2_connections(cluster, start, name)
