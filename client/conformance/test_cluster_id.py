"""An HTTP client with `LOCKSTEP_CLUSTER_ID` uses no other cluster, even one that accepts its credentials."""

import contextlib
import subprocess
import time
from collections.abc import Iterator

import pytest

from cluster import NODES, PROXIES, Cluster, wait_until
from driver import Workers, only
from test_inputs import WITH_LOCK, bounded, environment_of, finish

proxy_libraries = only("go", "node", "java")
# A holder must survive a third of this without a proxy of its cluster, and the restart of one.
TTL = 15


@pytest.fixture(scope="module")
def other(shared_cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with contextlib.closing(Cluster(tmp_path_factory.mktemp("other"), nodes=NODES[:1])) as other:
        other.create_like(shared_cluster)
        yield other


@contextlib.contextmanager
def taken_over(cluster: Cluster, other: Cluster) -> Iterator[None]:
    """Gives the first proxy's address to `other`. Before the block, it is the only one for a whole renewal."""
    first, second = PROXIES
    intruder = Cluster(other.directory, other.addresses | {first: cluster.addresses[first]}, nodes=other.nodes)
    with cluster.killed(first), intruder.started(first):
        with cluster.killed(second):
            time.sleep(TTL / 3 + 1)
        yield


@proxy_libraries
def test_proxy_of_another_cluster_is_skipped(cluster: Cluster, other: Cluster, start: Workers, name: str) -> None:
    proxies = f"{other.join(PROXIES[:1])},{cluster.join(PROXIES[:1])}"
    settings = {"PROXY": proxies, "KEEP_PROXY_ORDER": "true", "CLUSTER_ID": cluster.id()}
    # Each kind of call is the first of its client, so that it starts at the wrong proxy.
    for mode in ("exclusive", "lease:60000"):
        worker = start(**settings)
        lock = f"{name}/{mode.partition(':')[0]}"
        worker.acquire("a", lock, mode)
        assert cluster.holders(lock) and not other.holders(lock)
        assert other.id() in worker.log.read_text()
    observer = start(**settings)
    observer.ask(f"watch a {lock}", "reset")
    observer.expect("a", "held")


@proxy_libraries
def test_only_proxy_is_named_with_both_ids(cluster: Cluster, other: Cluster, start: Workers, name: str) -> None:
    worker = start(PROXY=other.join(PROXIES[:1]), CLUSTER_ID=cluster.id())
    text = worker.ask(f"acquire a {name} exclusive 5000", "error").text
    assert cluster.id() in text and other.id() in text
    assert not other.holders(name)


@proxy_libraries
def test_takeover_of_an_address_costs_no_lock(cluster: Cluster, other: Cluster, start: Workers, name: str) -> None:
    worker = start(ttl=TTL, KEEP_PROXY_ORDER="true", CLUSTER_ID=cluster.id())
    fence = worker.acquire("a", name)
    worker.acquire("lease", f"{name}-lease", "lease:60000")
    worker.send(f"acquire waiter {name} exclusive forever")
    session = cluster.await_waiter(name)["session"]
    with taken_over(cluster, other):
        worker.ask("renew lease 60000", "renewed")
        time.sleep(TTL * 2 / 3)
        worker.expect_held("a", fence)
        worker.expect_nothing("waiter")
        worker.release("a")
        worker.expect("waiter", "acquired")
        assert cluster.holders(name)[0]["session"] == session


def with_lock(
    cluster: Cluster, proxies: str, *arguments: str
) -> contextlib.AbstractContextManager[subprocess.Popen[str]]:
    settings = {"PROXY": proxies, "KEEP_PROXY_ORDER": "true", "CLUSTER_ID": cluster.id()}
    return bounded([WITH_LOCK, *arguments], cwd=cluster.directory, env=environment_of(cluster, settings))


def test_with_lock_skips_or_names_another_cluster(cluster: Cluster, other: Cluster, name: str) -> None:
    with with_lock(cluster, other.join(PROXIES[:1]), name, "--wait", "1", "true") as process:
        last_line = process.communicate()[0].rstrip().rpartition("\n")[2]
    assert process.returncode == 69 and cluster.id() in last_line and other.id() in last_line, last_line
    proxies = f"{other.join(PROXIES[:1])},{cluster.join(PROXIES[:1])}"
    with with_lock(cluster, proxies, name, "--try", "cat") as process:
        wait_until(lambda: cluster.holders(name), "the lock is not held", 10)
        assert finish(process).is_granted


def test_with_lock_survives_the_takeover_of_an_address(cluster: Cluster, other: Cluster, name: str) -> None:
    with with_lock(cluster, cluster.join(PROXIES), name, "--ttl", str(TTL), "cat") as process:
        wait_until(lambda: cluster.holders(name), "the lock is not held")
        with taken_over(cluster, other):
            outcome = finish(process)
    assert outcome.is_granted and other.id() in outcome.output, outcome.output
