"""Sessions are the library's concern: their limits and their end never surprise the caller."""

import json
import time

import pytest

from cluster import LEADER, NODES, wait_until
from driver import HTTP, only
from test_locks import LONG_TTL

# A session has room for 1,024 holds and waits, and an HTTP/2 connection for as many calls.
CROWD = 1100


def test_crowd_of_waiters_blocks_no_other_lock(cluster, start, name):
    worker = start(ttl=10)
    fence = worker.acquire("a", name)
    for i in range(CROWD):
        worker.send(f"acquire waiter{i} {name} exclusive forever")

    def are_queued():
        time.sleep(1)
        for i in range(CROWD):
            worker.expect_nothing(f"waiter{i}")
        return len(cluster.waiters(name)) == CROWD

    wait_until(are_queued, "some acquires are not queued", 120)
    worker.acquire("other", f"{name}-other")
    worker.release("other")
    cluster.await_unused(f"{name}-other", timeout=5)
    worker.expect_held("a", fence)


def test_client_holds_more_locks_than_a_session(cluster, start, name):
    worker = start(ttl=10)
    for i in range(CROWD):
        worker.send(f"acquire a{i} {name}/{i} exclusive forever")
    fences = [int(worker.expect(f"a{i}", "acquired", timeout=120).text) for i in range(CROWD)]
    worker.acquire("other", name)
    for i, fence in enumerate(fences):
        worker.expect_held(f"a{i}", fence)


# A native client's sessions belong to cells, so they do not accumulate with namespaces.
@only(*HTTP)
def test_idle_session_is_closed(cluster, start, name):
    worker = start(ttl=10)
    fence = worker.acquire("kept", name.replace("/job", "-kept/job"))
    worker.acquire("a", name)
    session = cluster.holders(name)[0]["session"]
    worker.release("a")

    def is_closed():
        time.sleep(4)
        return all(json.loads(row)["session"] != session for row in cluster.operate("sessions --json").splitlines())

    wait_until(is_closed, "the idle session is open", 80)
    worker.acquire("b", name)
    worker.expect_held("kept", fence)


@pytest.mark.parametrize("command", ["acquire {} {} exclusive try", "run {} {}"], ids=["acquire", "run"])
def test_release_reports_a_loss_between_keep_alives(cluster, start, name, command):
    worker = start(ttl=LONG_TTL)
    fence = worker.ask(command.format("a", name), "acquired").text
    cluster.operate(f"revoke {name} {fence} --force")
    worker.ask("release a", "error")
    worker.ask(command.format("b", name), "acquired")
    cluster.operate(f"sessions end {cluster.holders(name)[0]['session']}")
    worker.ask("release b", "error")
    worker.ask(command.format("c", name), "acquired")
    worker.release("c")


def test_leader_change_during_a_release_is_no_loss(cluster, start, name):
    # A frozen follower would not forward the release.
    worker = start(ttl=LONG_TTL, nodes=[LEADER])
    worker.ask(f"run a {name}", "acquired")
    wait_until(lambda: cluster.forwarded_clients(LEADER) == 0, "a client or proxy is still forwarded")
    leader = cluster.leader(name)
    # The release waits in the followers' sockets, so the next leader commits it, and then gets it again.
    with cluster.frozen(*(node for node in NODES if node != leader)):
        worker.send("release a")
        time.sleep(0.2)
        cluster.processes[leader].kill()
    with cluster.killed(leader):
        worker.expect("a", "released")
        cluster.await_unused(name)


def test_call_timeout_bounds_concurrent_tries(cluster, start, name):
    worker = start(ttl=10)
    # A lease connects the client, but opens no session.
    worker.acquire("other", f"{name}-other", "lease:60000")
    with cluster.frozen(*worker.servers):
        started = time.monotonic()
        for id in "abc":
            worker.send(f"acquire {id} {name} exclusive try")
        for id in "abc":
            worker.expect(id, "error")
            elapsed = time.monotonic() - started
            assert 9 < elapsed < 15, f"a try failed after {elapsed:.1f} s instead of 10 s"
