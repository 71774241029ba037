"""What a client logs if its proxy responds, but reaches no leader."""

import time

import pytest

from cluster import NODES, PROXIES, wait_until
from driver import only
from network import Balancer
from test_situations import DEFAULT_TTL, warnings

NO_LEADER = "responds, but reaches no leader"
# Seconds after its first call within which a client must name the cause.
NOTICE_WAIT = 5

libraries = only("go", "node", "java")
# The first call opens a session, which is due at once, or waits for a lease, which may take long.
modes = pytest.mark.parametrize("mode", ["exclusive", "lease:60000"])


@libraries
@modes
@pytest.mark.parametrize("proxy", ["older", "newer"])
def test_new_client_logs_that_its_proxy_reaches_no_leader(cluster, start, name, mode, proxy):
    """The proxy is older or newer than the outage."""
    with cluster.killed(*NODES[1:]):
        if proxy == "newer":
            cluster.respawn_proxy(PROXIES[0])
        wait_until(lambda: cluster.readiness(PROXIES[0]) == 503, "the proxy has not noticed the outage")
        worker = start(ttl=DEFAULT_TTL, proxies=PROXIES[:1])
        worker.send(f"acquire a {name} {mode} forever")
        wait_until(lambda: warnings(worker, NO_LEADER), "the cause was not logged", NOTICE_WAIT)
        time.sleep(8)
        (notice,) = warnings(worker, NO_LEADER)
        assert cluster.addresses[PROXIES[0]] in notice
        assert not warnings(worker, "no response") + warnings(worker, "did not respond")
        worker.expect_nothing("a")
    worker.expect("a", "acquired")


@libraries
@modes
def test_draining_proxy_is_not_logged_as_leaderless(cluster, start, name, mode):
    unblock = cluster.block(name)
    with cluster.draining(PROXIES[0]):
        worker = start(ttl=DEFAULT_TTL, proxies=PROXIES[:1])
        worker.send(f"acquire a {name} {mode} forever")
        cluster.await_waiter(name)
        time.sleep(NOTICE_WAIT)
        unblock()
        worker.expect("a", "acquired")
        assert worker.log.read_text() == ""


@libraries
def test_frozen_proxy_is_not_logged_as_leaderless(cluster, start, name):
    worker = start(ttl=DEFAULT_TTL, proxies=PROXIES[:1])
    worker.ask(f"get before {name}", "lock")
    with cluster.frozen(PROXIES[0]):
        worker.send(f"get during {name}")
        wait_until(lambda: warnings(worker, "retrying"), "the timeout was not logged")
    assert not warnings(worker, NO_LEADER)


@libraries
@modes
def test_long_wait_on_a_healthy_cluster_is_not_logged_and_reads_nothing(cluster, start, name, mode):
    cluster.block(name)
    with Balancer(cluster) as balancer:
        worker = start(ttl=DEFAULT_TTL, PROXY=balancer.address, TLS_CA=None)
        worker.send(f"acquire a {name} {mode} forever")
        cluster.await_waiter(name)
        time.sleep(NOTICE_WAIT)
        assert balancer.requests["get-lock"] == 0
        assert worker.log.read_text() == ""
