"""Many callers in one client cost it no held lock, leak none, and leave other clients their sessions."""

import time

import pytest

from application import TTL
from balancers import Front, both_proxies
from cgroups import cpu_quota
from cluster import LEADER, PROXIES, Cluster, wait_until
from driver import Worker, Workers, libraries, only
from test_batches import burst, locks
from test_locks import LONG_TTL


def expect_loaded(worker: Worker) -> None:
    pairs, errors = map(int, worker.expect("load", "loaded", timeout=60).text.split())
    assert pairs > 0 and errors == 0, f"{errors} errors in {pairs} pairs"


@libraries
def test_waiting_callers_cost_no_lock_under_a_cpu_quota(cluster: Cluster, start: Workers, name: str) -> None:
    cluster.block(name)
    worker = start(ttl=TTL)
    fence = worker.acquire("held", f"{name}-held")
    with cpu_quota(worker.process, 10):
        burst(worker, (f"acquire waiter{i} {name} exclusive forever" for i in range(1024)))
        time.sleep(3 * TTL)
    worker.expect_held("held", fence)
    cluster.await_waiters(name, 1024)


@libraries
def test_busy_callers_cost_no_lock_under_a_cpu_quota(start: Workers, name: str) -> None:
    worker = start(ttl=TTL)
    fence = worker.acquire("held", f"{name}-held")
    with cpu_quota(worker.process, 25):
        worker.send(f"load load {name} 1024 {2 * TTL * 1000}")
        expect_loaded(worker)
    worker.expect_held("held", fence)


@only("go", "node", "java")
# A busy HTTP client wants four sessions. The smaller quota refuses some of them, and they fill the larger one.
@pytest.mark.parametrize("sessions_max", [2, 4])
def test_busy_client_leaves_another_its_first_session(
    cluster: Cluster, start: Workers, name: str, sessions_max: int
) -> None:
    # The sessions of earlier cases must not count.
    tenant = name.split("/")[2]
    digest = cluster.run(f"token create {tenant}.token")
    policy = f"""
        principals."token:{tenant}" = {{ tokens = ["{digest}"], max_sessions = {sessions_max} }}
        namespaces."{tenant}".lock = ["token:{tenant}"]
    """
    with cluster.amended_policy(policy):
        busy, other = (start(ttl=TTL, TOKEN_FILE=f"{tenant}.token") for _ in range(2))
        busy.send(f"load load {name} 512 20000")
        time.sleep(3)
        other.acquire("a", name, wait=15_000)
        expect_loaded(busy)


def cancel_acquires(worker: Worker, name: str, seconds: float) -> None:
    """Cancels acquires at various stages. Half of them compete with the callers of a `load` of `name`."""
    ends_at = time.monotonic() + seconds
    while time.monotonic() < ends_at:
        ids = [f"{time.monotonic_ns()}-{i}" for i in range(32)]
        burst(worker, (f"acquire {id} {name}-{i if i % 2 else id} exclusive forever" for i, id in enumerate(ids)))
        for id in ids:
            worker.send(f"cancel {id}")
            time.sleep(0.005)
        for id in ids:
            if worker.expect(id, "acquired", "cancelled").kind == "acquired":
                worker.expect(id, "cancelled")


@libraries
def test_failovers_and_cancels_under_load_leak_no_lock(cluster: Cluster, start: Workers, name: str) -> None:
    with Front(cluster, "haproxy", both_proxies(cluster)) as front:
        # With a short TTL, the end of a session could hide a leak. Python and Rust use no proxy.
        worker = start(ttl=LONG_TTL, PROXY=front.address)
        fence = worker.acquire("held", f"{name}/held")
        worker.send(f"load load {name}/load 512 15000")
        cancel_acquires(worker, f"{name}/load", 2)
        with cluster.killed(PROXIES[0]):
            cancel_acquires(worker, f"{name}/load", 2)
        with cluster.killed(PROXIES[1], LEADER):
            cancel_acquires(worker, f"{name}/load", 5)
        expect_loaded(worker)
        wait_until(lambda: locks(cluster, name) == {"held"}, "a hold or wait remains")
        worker.expect_held("held", fence)
