"""Proxies behind one address that picks a host for each connection, as a Kubernetes Service does."""

import contextlib
import subprocess
import time

import pytest

from application import TTL
from cluster import HOST, Cluster, wait_until
from driver import only
from firewall import dropping, private_network

# The rules tell the proxies apart by their ports, so that one certificate covers every address.
SERVICE, DEAD, HEALTHY = 7410, 7411, 7412


@pytest.fixture
def cluster(tmp_path):
    addresses = {"service": f"{HOST}:{SERVICE}", "proxy1": f"{HOST}:{DEAD}", "proxy2": f"{HOST}:{HEALTHY}"}
    with private_network({}), contextlib.closing(Cluster(tmp_path, addresses)) as cluster:
        cluster.create()
        cluster.await_health()
        yield cluster


def route(*, first, count, then):
    """Sends the Service's next `count` connections to the port `first`, and later ones to `then`."""
    rules = f"""
        add table ip service
        flush table ip service
        add chain ip service output {{ type nat hook output priority -100; }}
        add rule ip service output tcp dport {SERVICE} numgen inc mod 1000000 < {count} dnat to {HOST}:{first}
        add rule ip service output tcp dport {SERVICE} dnat to {HOST}:{then}
    """
    subprocess.run(["nft", "--file", "-"], input=rules, text=True, check=True)


def connecting():
    """Returns the local addresses of the unanswered connects to the Service."""
    lines = subprocess.check_output(["ss", "-Htn", "state", "syn-sent", f"dport = :{SERVICE}"], text=True).splitlines()
    return {line.split()[2] for line in lines}


def sample_connects(seconds):
    deadline = time.monotonic() + seconds
    samples = []
    while time.monotonic() < deadline:
        samples.append(connecting())
        time.sleep(0.1)
    return samples


@only("go", "node", "java")
def test_holder_survives_a_run_of_connects_to_a_dead_host(start, name):
    route(first=DEAD, count=1, then=DEAD)
    worker = start(ttl=TTL, servers=["service"])
    fence = worker.acquire("a", name)
    # Between two hosts, a random choice is this unlucky for one client in 512.
    route(first=DEAD, count=9, then=HEALTHY)
    with dropping(f"tcp dport {DEAD}"):
        time.sleep(TTL + 2)
        worker.expect_held("a", fence)
        assert not connecting(), "a socket has outlasted its race"
        worker.release("a")


@only("go", "node", "java")
def test_unanswered_connects_are_bounded_and_back_off(start, name):
    route(first=DEAD, count=1, then=DEAD)
    worker = start(ttl=TTL, servers=["service"])
    with dropping(f"tcp dport {DEAD}"):
        worker.send(f"acquire a {name} exclusive forever")
        oldest = wait_until(connecting, "the worker does not connect")
        early = sample_connects(8)
        late = sample_connects(6)
    assert oldest & late[-1], "no socket was kept for a slow path"
    # By now, a library has started between two and six dials. Each has three sockets, and first opens four per second.
    assert max(map(len, early + late)) <= 20
    opened_late = set().union(*late).difference(*early)
    assert len(opened_late) <= 24, "the connects have not backed off"
    worker.expect("a", "acquired")


@only("node")
def test_unneeded_connects_end_soon_because_they_would_delay_the_exit(start, name):
    route(first=DEAD, count=1, then=DEAD)
    worker = start(ttl=TTL, servers=["service", "proxy2"], KEEP_PROXY_ORDER="true")
    with dropping(f"tcp dport {DEAD}"):
        worker.acquire("a", name)
        wait_until(lambda: not connecting(), "the worker is still connecting", 8)
