"""Situations that applications often get into: health checks, long outages, forgotten holds and short time limits."""

import signal
import time

import pytest

from cluster import NODES, OWNER, PROXIES, paused, wait_until
from driver import LANGUAGES, TIMEOUT, libraries, only
from test_handover import await_term, campaign
from test_locks import LONG_TTL

DEFAULT_TTL = 10
# Seconds of outage after which Rust and Python have abandoned a session.
ABANDONED_AFTER = DEFAULT_TTL + 45
DISCARDED = "never released"
OWN_HOLD = "this client holds it"
# Seconds for which a timed acquire may wait for the cluster's verdict.
VERDICT_WAIT = 0.25
# Seconds that a busy machine may add to a measured time.
SLACK = 0.4

modes = pytest.mark.parametrize("mode", ["exclusive", "lease:60000"])


def is_leading(worker, id):
    answer = worker.ask(f"leading {id}", "leading").text
    assert answer in ("yes", "no")
    return answer == "yes"


def warnings(worker, text):
    return [line for line in worker.log.read_text().splitlines() if text in line]


@libraries
def test_leadership_query_follows_the_lead_loop(cluster, start, name):
    first = campaign(start(), name, "prompt")
    await_term(first)
    second = campaign(start(), name, "prompt")
    cluster.await_waiter(name)
    assert is_leading(first.worker, first.id)
    assert not is_leading(second.worker, second.id)
    first.leave()
    await_term(second)
    assert not is_leading(first.worker, first.id)
    assert is_leading(second.worker, second.id)


@libraries
def test_leadership_query_follows_a_campaign(cluster, start, name):
    worker = start()
    unblock = cluster.block(name)
    worker.send(f"campaign a {name} first")
    cluster.await_waiter(name)
    assert not is_leading(worker, "a")
    unblock()
    worker.expect("a", "acquired")
    assert is_leading(worker, "a")
    worker.release("a")
    assert not is_leading(worker, "a")

    fence = worker.ask(f"campaign b {name} second", "acquired").text
    assert is_leading(worker, "a"), "another handle of the same election disagrees"
    cluster.operate(f"revoke {name} {fence} --force")
    worker.expect("b", "lost")
    assert not is_leading(worker, "b")


@libraries
def test_leadership_query_uses_the_local_deadline(cluster, start, name):
    worker = start()
    await_term(campaign(worker, name, "stubborn"))
    with cluster.frozen(*worker.servers):
        assert is_leading(worker, "leader")
    with paused(worker.process):
        cluster.block(name)
        worker.send("leading leader")
        with cluster.frozen(*worker.servers):
            worker.process.send_signal(signal.SIGCONT)
            assert worker.expect("leader", "leading").text == "no", "the paused leader still claims to lead"


@libraries
@pytest.mark.parametrize(("fault", "seconds"), [("killed", 30), ("frozen", 30), ("killed", ABANDONED_AFTER + 1)])
def test_leader_and_waiter_resume_promptly_after_a_long_outage(cluster, start, name, fault, seconds):
    """Time without a leader does not count, so the cluster still has the lost holds when it returns."""
    worker = start(ttl=DEFAULT_TTL)
    await_term(campaign(worker, name, "prompt"))
    worker.acquire("holder", f"{name}-lock")
    worker.send(f"acquire waiter {name}-lock exclusive forever")
    cluster.await_waiter(f"{name}-lock")
    with getattr(cluster, fault)(*NODES):
        time.sleep(seconds)
        worker.expect("leader", "stopped")
        worker.expect("holder", "lost")
    # The cluster has returned once it grants a lock.
    cluster.block(f"{name}-probe")
    returned = time.monotonic()
    worker.expect("leader", "started")
    assert time.monotonic() - returned < 1 + SLACK, "the election had no leader for too long"
    worker.expect("waiter", "acquired")
    assert time.monotonic() - returned < 1 + SLACK, "the lock had no holder for too long"


# Rust releases a guard that is dropped.
@only(*(language for language in LANGUAGES if language != "rust"))
def test_discarded_hold_is_logged_once_and_stays_held(cluster, start, name):
    worker = start(ttl=4)
    worker.acquire("kept", f"{name}-kept")
    worker.acquire("released", f"{name}-released")
    worker.release("released")
    await_term(campaign(worker, f"{name}-election", "prompt"))
    worker.ask(f"discard a {name}-first", "discarded")
    wait_until(lambda: warnings(worker, DISCARDED), "the discarded hold is not logged")
    [before] = cluster.holders(f"{name}-first")
    time.sleep(6)
    assert [holder["fence"] for holder in cluster.holders(f"{name}-first")] == [before["fence"]]

    worker.process.stdin.close()
    assert worker.process.wait(TIMEOUT) == 0
    [warning] = warnings(worker, DISCARDED)
    assert f"{name}-first" in warning


@libraries
@pytest.mark.parametrize("wait", ["try", 300])
def test_busy_error_says_whether_this_client_is_the_holder(cluster, start, name, wait):
    worker = start()
    worker.acquire("a", name)
    assert OWN_HOLD in worker.ask(f"acquire b {name} exclusive {wait}", "busy").text
    worker.release("a")
    cluster.block(name)
    assert OWN_HOLD not in worker.ask(f"acquire c {name} exclusive {wait}", "busy").text


@libraries
def test_long_wait_for_an_own_hold_is_logged_once(cluster, start, name):
    worker = start(ttl=DEFAULT_TTL)
    cluster.block(f"{name}-foreign")
    worker.send(f"acquire foreign {name}-foreign exclusive forever")
    worker.acquire("outer", f"{name}-nested")
    worker.send(f"acquire inner {name}-nested exclusive forever")
    cluster.await_waiter(f"{name}-nested")
    for i in range(3):
        worker.send(f"acquire later{i} {name}-nested exclusive forever")
    time.sleep(6)
    assert not warnings(worker, OWN_HOLD), "a short wait was logged"
    wait_until(lambda: warnings(worker, OWN_HOLD), "the wait is not logged", 8)
    time.sleep(12)
    [warning] = warnings(worker, OWN_HOLD)
    assert f"{name}-nested" in warning
    worker.release("outer")
    worker.expect("inner", "acquired")


@libraries
def test_callers_that_take_turns_are_not_logged(cluster, start, name):
    """The last one waits for over 10 s, but behind several holds."""
    worker = start(ttl=DEFAULT_TTL)
    worker.acquire("a0", name)
    for i in range(1, 5):
        worker.send(f"acquire a{i} {name} exclusive forever")
        cluster.await_waiters(name, i)
    for i in range(4):
        time.sleep(3)
        worker.release(f"a{i}")
        worker.expect(f"a{i + 1}", "acquired")
    assert not warnings(worker, OWN_HOLD)


@libraries
@modes
@pytest.mark.parametrize("servers", [NODES, NODES + PROXIES], ids=["cell", "all"])
def test_short_limit_is_kept_while_servers_are_frozen(cluster, start, name, mode, servers):
    worker = start(ttl=LONG_TTL)
    fence = worker.acquire("other", f"{name}-other")
    with cluster.frozen(*servers):
        started = time.monotonic()
        worker.ask(f"acquire timed {name}-timed {mode} 200", "busy", "error")
        timeout_took = time.monotonic() - started
        worker.send(f"acquire aborted {name}-aborted {mode} forever")
        time.sleep(0.2)
        started = time.monotonic()
        worker.ask("cancel aborted", "cancelled")
        cancel_took = time.monotonic() - started
    assert 0.19 < timeout_took < 0.2 + VERDICT_WAIT + SLACK
    assert cancel_took < SLACK
    # The requests may execute now.
    time.sleep(2)
    cluster.await_unused(f"{name}-timed")
    cluster.await_unused(f"{name}-aborted")
    worker.expect_held("other", fence)


@libraries
@modes
def test_short_limit_names_the_holder_and_allows_a_retry(cluster, start, name, mode):
    worker = start(ttl=LONG_TTL)
    worker.acquire("other", f"{name}-other")
    unblock = cluster.block(name)
    for i in range(3):
        assert OWNER in worker.ask(f"acquire a{i} {name} {mode} 200", "busy").text
    unblock()
    worker.acquire("b", name, mode)


@libraries
@modes
def test_close_delivers_a_pending_cancel(cluster, start, name, mode):
    worker = start(ttl=LONG_TTL)
    unblock = cluster.block(name)
    worker.send(f"acquire a {name} {mode} forever")
    cluster.await_waiter(name)
    with cluster.frozen(*worker.servers):
        worker.ask("cancel a", "cancelled")
        worker.process.stdin.close()
        time.sleep(0.2)
    assert worker.process.wait(TIMEOUT) == 0
    unblock()
    cluster.await_unused(name, timeout=3)
