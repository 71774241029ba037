"""A leader's work that ignores the request to stop is logged once per term, after 10 s."""

import time

from cluster import Cluster, wait_until
from driver import NATIVE, Workers, libraries, only
from pool import Member
from test_handover import await_term, campaign
from test_locks import LONG_TTL
from test_situations import warnings

OVERDUE = (
    "the leader's work is still running 10 s after it was asked to stop; if it hangs, kill and restart this process"
)
# Seconds.
WARNING_DELAY = 10
# Java's close gives up after 20 s, and must not repeat the warning then.
QUIET_UNTIL = 23
# An HTTP client learns of a revoke at its next keep-alive.
TTL = 9


def count_overdue(leader: Member, name: str) -> int:
    return sum(name in line for line in warnings(leader.worker, OVERDUE))


def await_overdue(leader: Member, name: str) -> None:
    wait_until(lambda: count_overdue(leader, name), f"no warning names {name}", WARNING_DELAY + TTL)


def sleep_until(instant: float) -> None:
    time.sleep(max(0, instant - time.monotonic()))


@libraries
def test_leader_that_ignores_a_stop_is_logged_once(cluster: Cluster, start: Workers, name: str) -> None:
    worker = start(ttl=TTL)
    causes = ("request", "loss", "shutdown", "several")
    leaders = {id: campaign(worker, f"{name}-{id}", "stubborn", id) for id in (*causes, "slow", "undisturbed")}
    leaders["close"] = campaign(start(ttl=TTL), f"{name}-close", "stubborn")
    fences = {id: await_term(leader) for id, leader in leaders.items()}

    def revoke(id: str, options: str = "") -> None:
        cluster.operate(f"revoke {name}-{id} {fences[id]} {options}")

    asked_at = time.monotonic()
    leaders["close"].worker.send("close client")
    for id in ("shutdown", "several", "slow"):
        leaders[id].send("leave")
    revoke("request")
    revoke("loss", "--force")
    revoke("several")
    sleep_until(asked_at + WARNING_DELAY / 2)
    leaders["slow"].send("unblock")
    revoke("several", "--force")
    for id in (*causes, "close"):
        await_overdue(leaders[id], f"{name}-{id}")

    sleep_until(asked_at + QUIET_UNTIL)
    counts = {id: count_overdue(leader, f"{name}-{id}") for id, leader in leaders.items()}
    assert counts == dict.fromkeys((*causes, "close"), 1) | {"slow": 0, "undisturbed": 0}
    assert len(warnings(worker, f"{name}-shutdown")) == 1, "another warning repeats it"


@libraries
def test_warning_counts_from_the_stop_and_does_not_delay_the_exit(start: Workers, name: str) -> None:
    worker = start(ttl=LONG_TTL)
    hung = campaign(worker, f"{name}-hung", "stubborn", "hung")
    late = campaign(worker, f"{name}-late", "stubborn", "late")
    await_term(hung)
    await_term(late)
    time.sleep(WARNING_DELAY / 2)
    asked_at = time.monotonic()
    hung.send("leave")
    await_overdue(hung, f"{name}-hung")
    assert time.monotonic() - asked_at >= WARNING_DELAY, "the warning is early"

    late.send("leave")
    time.sleep(1)
    for leader in (hung, late):
        leader.send("unblock")
        leader.expect_left()
    worker.process.stdin.close()
    assert worker.process.wait(WARNING_DELAY / 2) == 0


@only(*NATIVE)
def test_async_leader_that_blocks_its_thread_is_logged(cluster: Cluster, start: Workers, name: str) -> None:
    leader = campaign(start(ttl=LONG_TTL), name, "blocking")
    cluster.operate(f"revoke {name} {await_term(leader)}")
    await_overdue(leader, name)


@only("rust")
def test_async_leader_is_logged_unless_it_was_cancelled(cluster: Cluster, start: Workers, name: str) -> None:
    """A release request cancels async work after 2 s, but a shutdown never does."""
    worker = start(ttl=LONG_TTL)
    cancelled = campaign(worker, f"{name}-request", "pending", "request")
    hung = campaign(worker, f"{name}-shutdown", "pending", "shutdown")
    await_term(hung)
    cluster.operate(f"revoke {name}-request {await_term(cancelled)}")
    await_term(cancelled, 2)
    hung.send("leave")
    await_overdue(hung, f"{name}-shutdown")
    assert not count_overdue(cancelled, f"{name}-request")


@only(*NATIVE)
def test_leader_that_checks_nothing_during_an_outage_keeps_its_lock(
    cluster: Cluster, start: Workers, name: str
) -> None:
    """These libraries give up a lock only if its deadline is checked, so the wait for a stop must not check it."""
    leader = campaign(start(ttl=4), name, "blocking")
    fence = await_term(leader)
    with cluster.frozen(*leader.worker.servers):
        time.sleep(6)
    cluster.await_health()
    time.sleep(6)
    assert [int(holder["fence"]) for holder in cluster.holders(name)] == [fence]
