"""What follows a loss: a running block keeps its lock, the cluster records it, and an election campaigns again."""

import json
import time

import pytest

from cluster import NODES, paused, wait_until
from driver import HTTP, LANGUAGES, NATIVE, libraries, only
from test_closing import close, fences
from test_failover import await_connection
from test_handover import ELECTION_ENDED, await_term, campaign
from test_locks import LONG_TTL
from test_situations import ABANDONED_AFTER, DEFAULT_TTL, SLACK, warnings

KEPT = "lost lock is still kept"
# Seconds. The cluster would need almost a TTL to expire a session by itself.
HANDOVER = DEFAULT_TTL / 2
LOCK_DELAY = 8

http_libraries = only(*(language for language in LANGUAGES if language in HTTP))


def await_ending(cluster, name):
    """Returns why the only hold of a lock has ended."""
    cluster.await_unused(name)
    (hold,) = json.loads(cluster.operate(f"history {name} --json"))["history"]["holds"]
    return hold["reason"]


@libraries
@pytest.mark.parametrize("cause", ["pause", "force", "request"])
def test_leader_campaigns_again_if_its_stopped_work_fails(cluster, start, name, cause):
    leader = campaign(start(ttl=4), name, "raising")
    first = await_term(leader)
    if cause == "pause":
        with paused(leader.worker.process):
            cluster.await_unused(name)
    else:
        cluster.operate(f"revoke {name} {first} {'--force' if cause == 'force' else ''}")
    assert await_term(leader, 2) > first
    leader.await_warning("stale fence")
    assert not leader.warnings(ELECTION_ENDED)


@http_libraries
def test_lock_that_is_lost_in_an_outage_is_recorded_as_expired(cluster, start, name):
    worker = start(ttl=DEFAULT_TTL)
    worker.acquire("a", name)
    with cluster.frozen(*NODES):
        time.sleep(DEFAULT_TTL + 3)
        worker.expect("a", "lost")
    # The cluster would need almost a TTL to expire the session by itself.
    wait_until(lambda: not cluster.holders(name), "the handover is slow", DEFAULT_TTL / 2)
    assert await_ending(cluster, name) == "expired"


@only(*NATIVE)
def test_abandoned_session_is_recorded_as_expired(cluster, start, name):
    worker = start(ttl=DEFAULT_TTL)
    worker.acquire("a", name)
    with cluster.frozen(*NODES):
        time.sleep(ABANDONED_AFTER + 1)
        worker.expect("a", "lost")
    wait_until(lambda: not cluster.holders(name), "the handover is slow", DEFAULT_TTL / 2)
    assert await_ending(cluster, name) == "expired"


@http_libraries
def test_loss_starts_no_lock_delay_for_a_lock_that_was_released_in_time(cluster, start, name):
    worker = start(ttl=DEFAULT_TTL)
    worker.acquire("a", name, limits="lock-delay:60000")
    worker.acquire("b", f"{name}-other")
    with cluster.killed(*NODES):
        worker.send("release a")
        worker.expect("b", "lost")
    cluster.await_unused(name)
    rival = start()
    # On a busy machine, a new JVM's first handshake can use up the whole wait.
    await_connection(rival, name)
    rival.acquire("rival", name, wait=5000)


@libraries
def test_closed_client_records_no_expiry(cluster, start, name):
    worker = start()
    worker.acquire("a", name)
    worker.ask("close client", "closed")
    assert await_ending(cluster, name) in ("closed", "released")


def queue_rivals(cluster, rival, name, *ids):
    for id in ids:
        rival.send(f"acquire {id} {name}-{id} exclusive forever")
        cluster.await_waiter(f"{name}-{id}")


def expect_kept(cluster, worker, rival, name, fence):
    """Checks that the block `slow` outlasts the expiry of a session that is not renewed, and stays lost."""
    time.sleep(DEFAULT_TTL + 2)
    rival.expect_nothing("slow")
    assert fences(cluster, f"{name}-slow") == [fence]
    worker.expect_no_fence("slow")


def first_ending(cluster, name):
    holds = json.loads(cluster.operate(f"history {name} --json"))["history"]["holds"]
    return min(holds, key=lambda hold: int(hold["token"]))["reason"]


@libraries
def test_outage_frees_everything_but_the_lock_of_a_running_block(cluster, start, name):
    worker = start(ttl=DEFAULT_TTL)
    rival = start(ttl=LONG_TTL)
    fence = int(worker.ask(f"run slow {name}-slow", "acquired").text)
    for id in ("prompt", "medium"):
        worker.ask(f"run {id} {name}-{id}", "acquired")
    worker.acquire("explicit", f"{name}-explicit")
    worker.acquire("delayed", f"{name}-delayed", limits=f"lock-delay:{LOCK_DELAY * 1000}")
    await_term(campaign(worker, f"{name}-election", "stubborn"))
    rival.acquire("busy", f"{name}-busy")
    queue_rivals(cluster, worker, name, "busy")
    queue_rivals(cluster, rival, name, "slow", "medium", "prompt", "explicit", "delayed", "election")

    with cluster.killed(*NODES):
        worker.expect("delayed", "lost")
        lost_at = time.monotonic() - SLACK
        for id in ("slow", "medium"):
            worker.expect_no_fence(id)
        worker.ask("release prompt", "error")
    # Rust and Python count a lock-delay from the loss, and the others from their first renewal.
    delayed_at = lost_at if worker.language in NATIVE else time.monotonic()
    for id in ("prompt", "explicit", "election"):
        rival.expect(id, "acquired", timeout=HANDOVER)
    rival.release("busy")
    worker.expect("busy", "acquired", timeout=HANDOVER)
    rival.expect_nothing("medium")
    worker.ask("release medium", "error")
    rival.expect("medium", "acquired", timeout=1 + SLACK)
    rival.expect("delayed", "acquired", timeout=LOCK_DELAY + HANDOVER)
    assert time.monotonic() - delayed_at >= LOCK_DELAY, "the lock-delay was cut short"

    expect_kept(cluster, worker, rival, name, fence)
    assert [line for line in warnings(worker, KEPT) if f"{name}-slow" in line] and len(warnings(worker, KEPT)) == 1
    worker.ask("release slow", "error")
    # A program may exit as soon as its block has returned.
    worker.kill()
    rival.expect("slow", "acquired", timeout=1 + SLACK)
    if worker.language in HTTP:
        assert first_ending(cluster, f"{name}-slow") == "expired"


@libraries
@pytest.mark.parametrize("first", ["close", "loss"])
def test_block_keeps_its_lock_if_its_client_is_closed_in_an_outage(cluster, start, name, first):
    worker = start(ttl=DEFAULT_TTL)
    rival = start(ttl=LONG_TTL)
    fence = int(worker.ask(f"run slow {name}-slow", "acquired").text)
    worker.acquire("explicit", f"{name}-explicit")
    queue_rivals(cluster, rival, name, "slow", "explicit")
    with cluster.frozen(*NODES):
        if first == "loss":
            worker.expect("explicit", "lost")
            worker.expect_no_fence("slow")
        close(worker)
        if first == "close":
            time.sleep(DEFAULT_TTL)
    rival.expect("explicit", "acquired", timeout=HANDOVER)
    expect_kept(cluster, worker, rival, name, fence)
    worker.send("release slow")
    rival.expect("slow", "acquired", timeout=1 + SLACK)
    if worker.language in HTTP:
        assert (first_ending(cluster, f"{name}-slow") == "expired") == (first == "loss")


@libraries
def test_block_that_stops_in_the_outage_is_handed_over_at_once(cluster, start, name):
    worker = start(ttl=DEFAULT_TTL)
    worker.ask(f"run a {name}", "acquired")
    worker.acquire("explicit", f"{name}-explicit")
    with cluster.killed(*NODES):
        worker.expect("explicit", "lost")
        worker.expect_no_fence("a")
        worker.ask("release a", "error", timeout=1 + SLACK)
    cluster.await_health()
    wait_until(lambda: not cluster.holders(name), "the handover is slow", HANDOVER)
    if worker.language in HTTP:
        assert await_ending(cluster, name) == await_ending(cluster, f"{name}-explicit") == "expired"
    assert not warnings(worker, KEPT)


@libraries
def test_lock_delay_of_a_kept_lock_starts_when_its_block_ends(cluster, start, name):
    worker = start(ttl=DEFAULT_TTL)
    rival = start(ttl=LONG_TTL)
    fence = int(worker.ask(f"run slow {name}-slow lock-delay:3000", "acquired").text)
    worker.acquire("explicit", f"{name}-explicit")
    queue_rivals(cluster, rival, name, "slow", "explicit")
    with cluster.frozen(*NODES):
        worker.expect("explicit", "lost")
        worker.expect_no_fence("slow")
    rival.expect("explicit", "acquired", timeout=HANDOVER)
    expect_kept(cluster, worker, rival, name, fence)
    ended_at = time.monotonic()
    worker.ask("release slow", "error")
    rival.expect("slow", "acquired", timeout=3 + 2)
    assert time.monotonic() - ended_at >= 3, "the lock-delay was cut short"
