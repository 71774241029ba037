"""How the work of partitions and elections ends: checkpoints, stuck work, failures and exits."""

import time

import pytest

from cluster import paused, wait_until
from driver import LANGUAGES, Workers, libraries
from pool import Member, moved
from test_locks import LONG_TTL

ELECTION_ENDED = "election ended"


def campaign(worker, name, style, id="leader"):
    member = Member(worker, id)
    member.send("lead", name, style)
    return member


def await_term(member, number=1):
    """Returns the term's fence."""
    wait_until(lambda: len(member.starts) >= number, f"{member.id} has not started term {number}")
    return member.starts[number - 1][1]


def expect_exit(member):
    starts = member.starts
    member.send("exit", 0)
    wait_until(lambda: member.worker.process.poll() is not None, "the process has not exited", 5)
    assert member.worker.process.returncode == 3
    assert member.starts == starts and not member.warnings("restarting"), "the work was restarted"


@libraries
def test_partition_saves_a_checkpoint_at_handover_and_shutdown(start, pool):
    a = pool.join(start(ttl=LONG_TTL), 4, "saving")
    before = pool.settle({a: 4})
    b = pool.join(a.worker, 4)
    pool.settle({a: 2, b: 2})
    assert a.checkpoints() == {index: before[index][1] for index in b.running}
    assert not any(a.fence(index) for index in b.running), "a fence has outlasted its work"
    kept = a.running
    a.leave()
    assert a.checkpoints() == kept
    assert not any(a.fence(index) for index in kept), "a fence has outlasted its work"
    pool.settle({b: 4}, after=before)


@libraries
@pytest.mark.parametrize("lock", ["partitions", "members"])
@pytest.mark.parametrize("options", ["", "--force"], ids=["request", "force"])
def test_revoked_partition_saves_a_checkpoint_unless_it_is_lost(start, pool, lock, options):
    a = pool.join(start(), 1, "saving")
    before = pool.settle({a: 1})
    fences = a.running
    pool.revoke(f"{pool.name}/{lock}", options)
    pool.settle({a: 1}, after=before)
    assert a.checkpoints() == ({} if options else fences)


@libraries
def test_stopping_partition_has_its_fence_until_its_deadline(cluster, start, pool):
    a = pool.join(start(ttl=4), 1, "stubborn")
    pool.settle({a: 1})
    a.send("leave")
    time.sleep(5)
    assert a.fence(0) == a.running[0], "stopping work has no fence"
    with cluster.frozen(*a.worker.servers):
        time.sleep(4)
        assert a.fence(0) is None, "the fence is stale"


def test_all_languages_save_checkpoints_for_their_partitions(cluster, pool):
    """They have the same id, so each takes over from the previous one."""
    with Workers(cluster, None) as start:
        members = [pool.join(start(language), 3, "saving", "pod") for language in LANGUAGES]
        slots = None
        for member in members:
            slots = pool.settle({member: 3}, after=slots)
            fences = member.running
            member.leave()
            assert member.checkpoints() == fences
        assert pool.runs() == 3 * len(members)


@libraries
def test_elected_leader_saves_a_checkpoint_at_a_revoke_request_and_shutdown(cluster, start, name):
    leader = campaign(start(), name, "saving")
    first = await_term(leader)
    standby = campaign(leader.worker, name, "saving", "standby")
    cluster.await_waiter(name)
    cluster.operate(f"revoke {name} {first}")
    second = await_term(standby)
    assert leader.checkpoints() == {0: first}
    assert leader.fence(0) is None, "the fence has outlasted its work"
    standby.leave()
    assert standby.checkpoints() == {0: second}
    assert standby.fence(0) is None, "the fence has outlasted its work"
    assert first < second < await_term(leader, 2)


@libraries
def test_elected_leader_saves_no_checkpoint_after_a_loss(cluster, start, name):
    leader = campaign(start(), name, "saving")
    cluster.operate(f"revoke {name} {await_term(leader)} --force")
    await_term(leader, 2)
    assert not leader.checkpoints(), "the fence is stale"


@libraries
def test_elected_leader_has_its_fence_while_stopping_until_it_is_lost(cluster, start, name):
    leader = campaign(start(ttl=4), name, "stubborn")
    fence = await_term(leader)
    leader.send("leave")
    time.sleep(5)
    assert leader.fence(0) == fence, "stopping work has no fence"
    assert cluster.holders(name), "the lock was released under its work"
    cluster.operate(f"revoke {name} {fence} --force")
    wait_until(lambda: leader.fence(0) is None, "the fence is stale", 5)
    leader.worker.expect_nothing(leader.id)
    leader.send("unblock")
    leader.expect_left()


@libraries
def test_stuck_partition_does_not_stop_the_others_after_a_pause(cluster, start, pool):
    # All of a member's work has one style, so these holds limit it to one partition until the pause.
    releases = [cluster.block(pool.members_lock, "--shared --value count=8") for _ in range(7)]
    a = pool.join(start(ttl=3), 8, "stubborn", "pod")
    pool.settle({a: 1})
    stuck = a.running[0]
    with paused(a.worker.process):
        for release in releases:
            release()
        cluster.await_unused(pool.members_lock)
    wait_until(lambda: len(a.running) == len(pool.slots()) == 8, "the other partitions have not resumed")
    pool.await_values("count=8 id=pod stuck=0")
    assert a.running[0] == stuck and a.fence(0) is None, "the stuck work has a fence"
    slots = pool.slots()
    a.send("unblock")
    assert pool.settle({a: 8}) == slots
    pool.await_values("count=8 id=pod")
    assert pool.runs() == 9


def revoke_stuck_slot(pool):
    """Revokes the newest slot by force, and waits for its next grant. Returns its index."""
    before = pool.slots()
    (index,) = pool.revoke(pool.partitions_lock, "--force")
    wait_until(lambda: pool.slots().get(index) not in (None, before[index]), "the slot is not granted again")
    return index


@libraries
@pytest.mark.parametrize("state", ["running", "stopping"])
def test_stuck_partition_is_granted_again_after_a_forced_revoke(start, pool, state):
    a = pool.join(start(), 3, "stubborn")
    before = pool.settle({a: 3})
    if state == "stopping":
        (index,) = pool.revoke(pool.partitions_lock)
        pool.await_values(f"count=3 stuck={index}")
    index = revoke_stuck_slot(pool)
    assert a.fence(index) is None, "the fence is stale"
    pool.await_values(f"count=3 stuck={index}")
    a.await_warning("still running")
    # The third grant must wait for the first work too.
    assert revoke_stuck_slot(pool) == index
    pool.expect_no_change(1)
    assert pool.runs() == 3 and pool.values() == [f"count=3 stuck={index}"]
    slots = pool.slots()
    a.send("unblock")
    assert pool.settle({a: 3}) == slots and moved(before, slots) == {index}
    pool.await_values("count=3")
    assert pool.runs() == 4


@libraries
def test_partition_that_waits_for_stuck_work_is_handed_over_at_once(start, pool):
    a = pool.join(start(), 2, "stubborn")
    pool.settle({a: 2})
    index = revoke_stuck_slot(pool)
    b = pool.join(start(), 2)
    wait_until(lambda: index in b.running, "the idle slot is not released")
    pool.await_values(f"count=2 stuck={index}", "count=2")
    a.send("unblock")
    pool.settle({a: 1, b: 1})
    pool.await_values("count=2", "count=2")
    assert pool.runs() == 3, "work has started for a released slot"


@libraries
def test_forced_revoke_of_a_stuck_partition_lets_the_count_change(start, pool):
    old = pool.join(start(), 1, "stubborn", "pod")
    before = pool.settle({old: 1})
    new = pool.join(start(), 2)
    old.send("leave")
    pool.await_values("count=1 id=pod leaving stuck=0", "count=2")
    pool.revoke(pool.partitions_lock, "--force")
    pool.settle({new: 2}, after=before)
    assert old.fence(0) is None, "the fence is stale"
    old.worker.expect_nothing(old.id)
    old.send("unblock")
    old.expect_left()


@libraries
def test_failures_of_partitions_are_summarized(start, pool):
    a = pool.join(start(ttl=LONG_TTL), 256, "failing")
    wait_until(lambda: a.warnings("restarting"), "the first failure is not logged", 5)
    time.sleep(5)
    assert a.warnings("restarting") == 1, "the failures flood the log"
    wait_until(lambda: a.warnings("restarting") == 2, "there is no summary", 10)
    # Every partition fails again within the longest backoff.
    time.sleep(5)
    a.leave()
    # Rust logs on a separate thread. This wait ends long before the next periodic summary would be due.
    wait_until(lambda: a.warnings("restarting") > 2, "the last failures are not logged", 2)
    assert a.warnings("restarting") == 3, "the last failures need one summary"
    assert len(a.worker.log.read_text().splitlines()) < 200, "the failures flood the log"


@libraries
@pytest.mark.parametrize("style, count", [("prompt", 4), ("stubborn", 1)])
def test_partition_can_exit_the_process(start, pool, style, count):
    """A library with async and blocking calls uses a different one for each style."""
    a = pool.join(start(), count, style)
    pool.settle({a: count})
    expect_exit(a)


@libraries
@pytest.mark.parametrize("style", ["prompt", "stubborn"])
def test_elected_leader_can_exit_the_process(start, name, style):
    leader = campaign(start(), name, style)
    await_term(leader)
    expect_exit(leader)


@libraries
def test_failed_work_ends_its_election_with_one_warning(cluster, start, name):
    leader = campaign(start(), name, "prompt")
    await_term(leader)
    standby = campaign(start(), name, "prompt")
    cluster.await_waiter(name)
    leader.send("fail", 0)
    assert "made this work fail" in leader.worker.expect(leader.id, "error").text
    await_term(standby)
    leader.await_warning(ELECTION_ENDED)
    (warning,) = [line for line in leader.worker.log.read_text().splitlines() if ELECTION_ENDED in line]
    assert name in warning and "made this work fail" in warning
    standby.leave()
    standby.worker.ask("close client", "closed")
    assert not standby.warnings(ELECTION_ENDED), "a shutdown is logged as a failure"
