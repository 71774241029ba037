"""Outages and pauses. `worker.servers` are its proxies, or the nodes if it has a native client."""

import signal
import time

import pytest

from cluster import FOLLOWERS, LEADER, NODES, PROXIES, paused, wait_until
from driver import NATIVE, Workers, only
from test_locks import LONG_TTL, expect_leader


def test_standby_survives_a_lost_session_an_outage_and_a_move(cluster, start, name):
    worker = start(ttl=3)
    unblock = cluster.block(name)
    worker.send(f"campaign standby {name} standby")

    def is_queued():
        worker.expect_nothing("standby")
        return cluster.waiters(name)

    cluster.operate(f"sessions end {cluster.await_waiter(name)['session']}")
    wait_until(is_queued, "the standby is not queued after losing its session")
    with cluster.killed(*NODES, *PROXIES):
        time.sleep(9)
    # A wait that the worker no longer attends expires with its session, after 1.1 times the TTL.
    time.sleep(4.3)
    wait_until(is_queued, "the standby is not queued after the outage")
    with cluster.moving(name):
        unblock()
    worker.expect_held("standby", int(worker.expect("standby", "acquired").text))


def test_holder_survives_a_short_outage_of_its_only_proxy(cluster, start, name):
    worker = start(ttl=9, proxies=PROXIES[:1])
    fence = worker.acquire("a", name)
    # The outage covers the first keep-alive, which is due after 3 s.
    time.sleep(1)
    with cluster.killed(*worker.servers):
        time.sleep(3)
        worker.expect_held("a", fence)
    time.sleep(7)
    worker.expect_held("a", fence)


def test_holder_fails_over_from_a_dead_or_frozen_server(cluster, start, name):
    worker = start(KEEP_PROXY_ORDER="true")
    with cluster.killed(worker.endpoints[0]):
        fence = worker.acquire("a", name, wait=10_000)
    # The worker now uses the last proxy, and after the first freeze the other one.
    for proxy in reversed(PROXIES):
        with cluster.frozen(cluster.leader(name) if worker.language in NATIVE else proxy):
            time.sleep(7)
            worker.expect_held("a", fence)


@only(*NATIVE)
@pytest.mark.parametrize("node", [LEADER, FOLLOWERS[0]], ids=["leader", "follower"])
def test_holder_leaves_its_frozen_member(cluster, start, name, node):
    worker = start(nodes=[node])
    fence = worker.acquire("a", name)
    with cluster.frozen(node):
        time.sleep(7)
        worker.expect_held("a", fence)


@only(*NATIVE)
def test_native_client_is_forwarded_and_stays_with_its_member(cluster, start, name):
    """Checks the premise of the other cases."""
    wait_until(lambda: cluster.forwarded_clients(LEADER) == 0, "the proxies have not moved to the leader")
    worker = start()
    fence = worker.acquire("a", name)
    time.sleep(3)
    [member] = cluster.connected_nodes(worker.process)
    assert member in FOLLOWERS and cluster.forwarded_clients(LEADER) == 1
    cluster.transfer_leadership(next(node for node in FOLLOWERS if node != member))
    time.sleep(7)
    worker.expect_held("a", fence)
    assert cluster.connected_nodes(worker.process) == [member]


def test_paused_holder_has_no_fence(cluster, start, name):
    worker = start(ttl=3)
    worker.acquire("a", name)
    with paused(worker.process):
        cluster.block(name)
        worker.send("fence a")
        # Only its own clock can tell the worker now.
        with cluster.frozen(*worker.servers):
            worker.process.send_signal(signal.SIGCONT)
            assert worker.expect("a", "fence").text == "none", "the paused holder has a stale fence"
            worker.expect("a", "lost")


@pytest.mark.parametrize("language", ["node"])
def test_blocked_event_loop_has_no_fence(cluster, name, language):
    with Workers(cluster, language) as start:
        worker = start(ttl=3)
        worker.acquire("a", name)
        assert worker.ask("block a 3500", "fence").text == "none"
        worker.expect("a", "lost")
        cluster.await_unused(name)


@pytest.mark.parametrize("mode", ["exclusive", "lease:2000"])
def test_delayed_grant_has_no_fence(cluster, start, name, mode):
    worker = start(ttl=3)
    unblock = cluster.block(name)
    worker.send(f"acquire a {name} {mode} 8000")
    cluster.await_waiter(name)
    with paused(worker.process):
        # The grant waits in the worker's socket until it has expired.
        unblock()
        cluster.block(name)
    if worker.expect("a", "acquired", "busy", "error").kind == "acquired":
        worker.expect_no_fence("a")


def test_disconnected_holder_stops_at_its_deadline_and_stays_lost(cluster, start, name):
    worker = start(ttl=6)
    worker.acquire("a", name)
    with cluster.killed(*NODES):
        # Any acknowledged keep-alive was sent before the kill.
        time.sleep(6)
        worker.expect_no_fence("a")
        worker.expect("a", "lost", timeout=2)
    # Time without a leader does not count, so the cluster still accepts the session's keep-alives.
    cluster.await_health()
    for _ in range(8):
        time.sleep(0.5)
        worker.expect_no_fence("a")
    cluster.await_unused(name, timeout=12)


def test_release_and_cancel_are_delivered_after_an_outage(cluster, start, name):
    worker = start(ttl=LONG_TTL)
    fence = worker.acquire("other", f"{name}-other")
    worker.acquire("a", name)
    worker.send(f"acquire b {name} exclusive forever")
    cluster.await_waiter(name)
    with cluster.killed(*worker.servers):
        worker.send("cancel b")
        worker.send("release a")
        # Longer than a caller would wait for either.
        time.sleep(12)
    worker.expect("b", "cancelled")
    worker.expect("a", "released", "error")
    cluster.await_unused(name, timeout=15)
    worker.expect_held("other", fence)


def test_timeout_bounds_an_acquire_during_an_outage(cluster, start, name):
    worker = start(ttl=LONG_TTL)
    worker.acquire("other", f"{name}-other")
    with cluster.frozen(*worker.servers):
        worker.send(f"acquire a {name} exclusive 1000")
        worker.send(f"acquire b {name} lease:60000 1000")
        for id in "ab":
            worker.expect(id, "busy", "error", timeout=7)
    # The requests may execute now.
    time.sleep(2)
    cluster.await_unused(name, timeout=15)


def test_observer_survives_an_outage(cluster, start, name):
    worker = start(ttl=LONG_TTL)
    worker.send(f"observe observer {name}")
    expect_leader(worker, "-")
    with cluster.killed(*worker.servers):
        time.sleep(1)
    worker.ask(f"campaign a {name} first", "acquired")
    # An observer may repeat the state after it reconnects.
    while worker.expect("observer", "leader").text != "first":
        pass
