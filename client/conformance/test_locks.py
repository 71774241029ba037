"""Locks, leases and elections on a healthy cluster."""

import time

import pytest

from cluster import OWNER, wait_until
from driver import TIMEOUT

# Too long for an expiry to pass as a release.
LONG_TTL = 60


def test_exclusive_lock_has_one_holder_and_exact_fences(cluster, start, name):
    worker = start(ttl=LONG_TTL)
    fences = []
    for id in "ab":
        fences.append(worker.acquire(id, name))
        assert [fences[-1]] == [int(holder["fence"]) for holder in cluster.holders(name)], "the fence is inexact"
        worker.expect_held(id, fences[-1])
        worker.ask(f"acquire {id}-again {name} exclusive try", "busy")
        worker.release(id)
        cluster.await_unused(name)
        worker.expect_nothing(id, "lost")
    assert 2**53 < fences[0] < fences[1]


def test_shared_lock_excludes_only_writers(cluster, start, name):
    worker = start()
    fence = worker.acquire("a", name, "shared")
    assert worker.acquire("b", name, "shared") == fence
    worker.send(f"acquire writer {name} exclusive forever")
    cluster.await_waiter(name)
    worker.release("a")
    worker.expect_held("b", fence)
    assert len(cluster.holders(name)) == 1
    worker.expect_nothing("writer")
    worker.release("b")
    assert int(worker.expect("writer", "acquired").text) > fence


def test_semaphore_admits_its_permits(cluster, start, name):
    worker = start()
    first, second = (worker.acquire(id, name, "semaphore:2") for id in "ab")
    worker.ask(f"acquire c {name} semaphore:2 try", "busy")
    worker.release("a")
    assert first < second < worker.acquire("d", name, "semaphore:2", "forever")
    worker.expect_held("b", second)


def test_one_client_serves_many_namespaces(cluster, start, name):
    worker = start()
    for i in range(6):
        worker.acquire(f"a{i}", name.replace("/job", f"-{i}/job"))


def test_busy_error_names_the_holder(cluster, start, name):
    worker = start()
    cluster.block(name)
    for i, arguments in enumerate(["exclusive try", "exclusive 300", "lease:5000 try", "lease:5000 300"]):
        message = worker.ask(f"acquire a{i} {name} {arguments}", "busy").text
        assert OWNER in message, f"the busy error of `{arguments}` does not name the holder: {message}"


def test_invalid_request_fails_at_once(cluster, start, name):
    worker = start()
    worker.ask("acquire a job exclusive forever", "error")
    worker.ask(f"acquire b {name}//x exclusive forever", "error")
    worker.ask(f"acquire c {name} semaphore:70000 forever", "error")
    worker.acquire("d", name)


def test_holder_outlasts_its_ttl_while_other_acquires_wait(cluster, start, name):
    worker = start(ttl=3)
    fence = worker.acquire("a", name)
    # More long polls than a typical connection pool has room for.
    for i in range(24):
        worker.send(f"acquire waiter{i} {name} exclusive forever")
    time.sleep(7)
    worker.expect_held("a", fence)
    wait_until(lambda: len(cluster.waiters(name)) == 24, "some acquires are not queued")
    assert len({claim["session"] for claim in cluster.waiters(name) + cluster.holders(name)}) == 1


def test_waiters_keep_their_positions_beyond_a_long_poll(cluster, start, name):
    worker = start()
    unblock = cluster.block(name)
    worker.send(f"acquire a {name} lease:3000 forever")
    cluster.await_waiter(name)
    worker.send(f"acquire b {name} exclusive 60000")
    wait_until(lambda: len(cluster.waiters(name)) == 2, "the second waiter is not queued")
    before = cluster.waiters(name)
    # The second poll also lasts longer than the lease, whose validity must include `waited_ms`.
    time.sleep(14)
    assert cluster.waiters(name) == before, "the queue has changed"
    unblock()
    worker.expect_held("a", int(worker.expect("a", "acquired").text))
    worker.expect_nothing("b")
    worker.release("a")
    worker.expect("b", "acquired")


@pytest.mark.parametrize("mode", ["exclusive", "lease:60000"])
def test_abandoned_acquire_leaves_no_hold(cluster, start, name, mode):
    worker = start(ttl=LONG_TTL)
    # Another hold keeps the session open.
    fence = worker.acquire("other", f"{name}-other")
    unblock = cluster.block(name)
    started = time.monotonic()
    worker.ask(f"acquire timed {name} {mode} 1000", "busy")
    assert time.monotonic() - started > 0.9, "the wait ended early"
    worker.send(f"acquire queued {name} {mode} forever")
    cluster.await_waiter(name)
    worker.ask("cancel queued", "cancelled")
    unblock()
    cluster.await_unused(name, timeout=8)
    # These cancels race with their requests and grants.
    for i in range(10):
        worker.send(f"acquire race{i} {name} {mode} forever")
        time.sleep(i * 0.003)
        if worker.ask(f"cancel race{i}", "cancelled", "acquired").kind == "acquired":
            worker.expect(f"race{i}", "cancelled")
    cluster.await_unused(name, timeout=8)
    worker.expect_held("other", fence)


def test_revoke_request_and_forced_revoke_reach_the_work(cluster, start, name):
    worker = start()
    other = worker.acquire("other", f"{name}-other")
    fence = worker.acquire("a", name)
    cluster.operate(f"revoke {name} {fence}")
    worker.expect("a", "revoke-requested", timeout=8)
    worker.expect_held("a", fence)
    cluster.operate(f"revoke {name} {fence} --force")
    worker.expect("a", "lost", timeout=8)
    worker.expect_no_fence("a")
    worker.expect_held("other", other)
    worker.expect_nothing("other", "revoke-requested")


def test_ended_session_reaches_the_work_before_its_deadline(cluster, start, name):
    worker = start(ttl=15)
    fence = worker.acquire("a", name)
    cluster.operate(f"sessions end {cluster.holders(name)[0]['session']}")
    worker.expect("a", "lost", timeout=9)
    worker.expect_no_fence("a")
    assert worker.acquire("b", name) > fence


def test_lease_lasts_until_its_ttl_or_release(cluster, start, name):
    worker = start()
    fence = worker.acquire("a", name, "lease:3000")
    worker.ask("renew a 60000", "renewed")
    worker.acquire("b", f"{name}-short", "lease:3000")
    cluster.await_unused(f"{name}-short")
    worker.expect_no_fence("b")
    worker.ask("renew b 60000", "error")
    worker.expect_no_fence("b")
    worker.expect_held("a", fence)
    worker.release("a")
    cluster.await_unused(name)
    assert worker.acquire("c", name, "lease:3000") > fence


def expect_leader(observer, value, timeout=TIMEOUT):
    """A handover may pass through a moment without a leader."""
    leader = observer.expect("observer", "leader", timeout=timeout).text
    if leader == "-" and value != "-":
        leader = observer.expect("observer", "leader", timeout=timeout).text
    assert leader == value, f"the observer reports {leader} instead of {value}"


def test_election_hands_over_and_is_observed(cluster, start, name):
    first, second = start(ttl=LONG_TTL), start(ttl=LONG_TTL)
    second.send(f"observe observer {name}")
    expect_leader(second, "-")
    term = int(first.ask(f"campaign a {name} 10.0.0.1:80", "acquired").text)
    expect_leader(second, "10.0.0.1:80")
    second.send(f"campaign b {name} 10.0.0.2:80")
    cluster.await_waiter(name)
    first.release("a")
    assert int(second.expect("b", "acquired").text) > term
    expect_leader(second, "10.0.0.2:80")
    second.release("b")
    expect_leader(second, "-")


def test_close_releases_holds_and_waits(cluster, start, name):
    worker = start(ttl=LONG_TTL)
    worker.acquire("a", name)
    worker.send(f"acquire b {name} exclusive forever")
    cluster.await_waiter(name)
    worker.process.stdin.close()
    assert worker.process.wait(TIMEOUT) == 0
    cluster.await_unused(name, timeout=3)
