"""Closing a client stops the work under its locks, but frees each lock only after its work has ended."""

import time

import pytest

from cluster import wait_until
from driver import libraries
from test_handover import ELECTION_ENDED, await_term, campaign
from test_locks import LONG_TTL
from test_situations import SLACK, warnings

# Seconds for which a close may wait.
CLOSE_WAIT = 2
PENDING = "close is still pending"
SHORT_TTL = 4


def close(worker):
    """Returns how many seconds the close took."""
    started = time.monotonic()
    # Java first waits up to 20 s for its leaders and partition workers.
    worker.ask("close client", "closed", timeout=30)
    return time.monotonic() - started


def fences(cluster, name):
    return [int(holder["fence"]) for holder in cluster.holders(name)]


@libraries
def test_block_keeps_its_lock_until_it_ends(cluster, start, name):
    worker = start(ttl=SHORT_TTL)
    rival = start()
    fence = int(worker.ask(f"run a {name}", "acquired").text)
    rival.send(f"acquire rival {name} exclusive forever")
    cluster.await_waiter(name)
    assert close(worker) < CLOSE_WAIT + 2 * SLACK, "the close has waited too long"
    worker.expect_no_fence("a")
    worker.ask(f"acquire late {name}-other exclusive try", "error")
    # This also shows that no second warning follows.
    time.sleep(2.5 * SHORT_TTL)
    rival.expect_nothing("rival")
    assert fences(cluster, name) == [fence]
    worker.send("release a")
    rival.expect("rival", "acquired", timeout=1 + SLACK)
    assert len(warnings(worker, PENDING)) == 1


@libraries
def test_pending_close_names_a_few_locks_before_it_returns(start, name):
    worker = start()
    for index in range(8):
        worker.ask(f"run {index} {name}-{index}", "acquired")
    worker.acquire("explicit", f"{name}-explicit")
    close(worker)
    worker.kill()
    (warning,) = warnings(worker, PENDING)
    assert 1 <= warning.count(name) <= 3 and "explicit" not in warning


@libraries
def test_other_holds_and_waits_end_at_once_beside_a_block(cluster, start, name):
    worker = start(ttl=LONG_TTL)
    worker.ask(f"run first {name}-first", "acquired")
    fence = int(worker.ask(f"run last {name}-last", "acquired").text)
    session = cluster.holders(f"{name}-last")[0]["session"]
    worker.acquire("explicit", f"{name}-explicit")
    worker.send(f"acquire waiter {name}-last exclusive forever")
    cluster.await_waiter(f"{name}-last")
    close(worker)
    worker.expect("waiter", "error", "cancelled")
    assert not cluster.holders(f"{name}-explicit")
    assert not cluster.waiters(f"{name}-last")
    worker.send("release first")
    cluster.await_unused(f"{name}-first", timeout=3)
    assert fences(cluster, f"{name}-last") == [fence]
    worker.send("release last")
    cluster.await_unused(f"{name}-last", timeout=3)
    wait_until(lambda: f'"{session}"' not in cluster.operate("sessions --json"), "the session is open", 3)


@libraries
def test_leader_keeps_its_lock_until_its_work_ends(cluster, start, name):
    leader = campaign(start(ttl=SHORT_TTL), name, "stubborn")
    fence = await_term(leader)
    standby = campaign(start(), name, "prompt")
    cluster.await_waiter(name)
    close(leader.worker)
    assert leader.fence(0) is None, "the work is not told to stop"
    time.sleep(2 * SHORT_TTL)
    assert fences(cluster, name) == [fence] and not standby.starts
    leader.send("unblock")
    wait_until(lambda: standby.starts, "the standby does not lead", 1 + SLACK)
    assert len(leader.starts) == 1 and not leader.running


@libraries
def test_partitions_stay_owned_until_their_work_ends(start, pool):
    a = pool.join(start(ttl=SHORT_TTL), 2, "stubborn")
    before = pool.settle({a: 2})
    close(a.worker)
    assert a.fence(0) is None and a.fence(1) is None, "the work is not told to stop"
    b = pool.join(start(), 2)
    time.sleep(2 * SHORT_TTL)
    assert pool.slots() == before and not b.starts
    a.send("unblock")
    pool.settle({b: 2}, after=before, timeout=3)
    assert len(pool.sessions()) == 1


@libraries
@pytest.mark.parametrize("ending", ["close", "exit"])
def test_prompt_work_is_handed_over_at_once(cluster, start, name, pool, ending):
    """After `exit`, the process ends as soon as its close returns."""
    worker = start(ttl=LONG_TTL)
    await_term(campaign(worker, name, "prompt"))
    pool.settle({pool.join(worker, 3): 3})
    if ending == "close":
        assert close(worker) < CLOSE_WAIT / 2, "the close has waited although the work has ended"
    else:
        worker.process.stdin.close()
        assert worker.process.wait(CLOSE_WAIT + 2 * SLACK) == 0
    assert not cluster.holders(name) and not pool.slots() and not pool.sessions()
    assert not warnings(worker, PENDING) and not warnings(worker, ELECTION_ENDED)


@libraries
def test_lock_of_a_block_can_still_be_revoked(cluster, start, name):
    worker = start(ttl=SHORT_TTL)
    fence = worker.ask(f"run a {name}", "acquired").text
    close(worker)
    cluster.operate(f"revoke {name} {fence} --force")
    rival = start()
    fence = rival.acquire("rival", name)
    worker.ask("release a", "released", "error")
    rival.expect_held("rival", fence)
    assert fences(cluster, name) == [fence]
