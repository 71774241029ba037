"""A quota is temporary. A full cell refuses calls with the same status, so a policy stands in for it."""

import contextlib
import time

import pytest

from cluster import wait_until
from driver import libraries
from pool import Member

quotas = pytest.mark.parametrize("quota", ["max_locks", "max_sessions"])


def exhausted(cluster, name, quota):
    """Refuses new locks in the namespace of `name`, or the workers' new sessions, for a block."""
    namespace = f'namespaces."{name.split("/")[2]}"'
    owner = namespace if quota == "max_locks" else 'principals."token:app"'
    return cluster.amended_policy(f'{namespace}.lock = ["token:app"]\n{owner}.{quota} = 0')


def acquires(name, quota, wait):
    """Returns a command for each kind of acquire that the quota refuses, by its ID."""
    commands = {
        f"lock-{wait}": f"acquire lock-{wait} {name}/lock exclusive {wait}",
        f"permit-{wait}": f"acquire permit-{wait} {name}/permit semaphore:2 {wait}",
        f"set-{wait}": f"acquire-all set-{wait} {wait} {name}/a {name}/b",
    }
    if quota == "max_locks":
        commands[f"lease-{wait}"] = f"acquire lease-{wait} {name}/lease lease:30000 {wait}"
    return commands


@contextlib.contextmanager
def lasting(seconds_min, seconds_max):
    started = time.monotonic()
    yield
    assert seconds_min <= time.monotonic() - started < seconds_max


@libraries
@quotas
@pytest.mark.parametrize(("wait", "seconds"), [("try", 0), (2000, 2)])
def test_refused_acquire_names_the_quota(cluster, start, name, quota, wait, seconds):
    worker = start()
    worker.ask(f"get connect {name}", "lock")
    with exhausted(cluster, name, quota):
        for id, command in acquires(name, quota, wait).items():
            with lasting(seconds * 0.95, seconds + 2.5):
                text = worker.ask(command, "error").text
            assert f"{quota} = 0" in text, id
            for claim in ("no reply", "no response", "no answer", "unknown", "are up"):
                assert claim not in text, id


@libraries
@quotas
def test_waits_outlast_a_quota(cluster, start, pool, name, quota):
    worker = start()
    commands = acquires(name, quota, 60_000)
    leader = Member(worker, "leader")
    with exhausted(cluster, name, quota):
        for command in commands.values():
            worker.send(command)
        leader.send("lead", f"{name}/leader", "prompt")
        member = pool.start(worker, 2)
        leader.await_warning(f"{quota} = 0")
        # Longer than the call timeout.
        time.sleep(11)
        for id in (*commands, leader.id, member.id):
            worker.expect_nothing(id)
    for id in commands:
        worker.expect(id, "acquired")
    wait_until(lambda: leader.running, "the candidate does not lead")
    pool.settle({member: 2})


@libraries
def test_refused_acquires_block_no_other_call(cluster, start, name):
    worker = start()
    fence = worker.acquire("held", f"{name}/held")
    worker.acquire("released", f"{name}/released")
    worker.acquire("lease", f"{name}/lease", "lease:60000")
    # At least one of these shares the cell, and in Rust and Python the session.
    others = [name.replace("/job", f"-{i}/job") for i in range(8)]
    for i, other in enumerate(others):
        worker.acquire(f"first{i}", f"{other}/first")
    # More than a session's request window.
    ids = [f"wait{i}" for i in range(80)]
    no_locks = f'namespaces."{name.split("/")[2]}" = {{ lock = ["token:app"], max_locks = 0 }}'
    with cluster.amended_policy(f'{no_locks}\nprincipals."token:app".max_sessions = 0'):
        for id in ids:
            worker.send(f"acquire {id} {name}/{id} exclusive forever")
        # Longer than the TTL.
        time.sleep(7)
        for i, other in enumerate(others):
            with lasting(0, 2.5):
                worker.acquire(f"second{i}", other, wait=2000)
        worker.ask("renew lease 60000", "renewed")
        worker.release("released")
        cluster.await_unused(f"{name}/released", timeout=2)
        worker.expect_held("held", fence)
        assert "max_" in worker.ask(f"acquire late {name} exclusive 2000", "error").text
    for id in ids:
        worker.expect(id, "acquired")


@pytest.mark.parametrize("command", ["lock", "elect"])
def test_command_line_waits_for_a_quota(cluster, name, command):
    log = cluster.directory / "command.log"
    with contextlib.ExitStack() as stack:
        with exhausted(cluster, name, "max_locks"):
            for option, seconds in (("--try", 0), ("--wait 2s", 2)):
                log.write_text("")
                with lasting(seconds, seconds + 2.5), cluster.running(f"{command} {name} {option}", "true") as process:
                    assert process.wait(20) == 70
                assert "max_locks = 0" in log.read_text()
            process = stack.enter_context(cluster.running(f"{command} {name}", "true"))
            time.sleep(5)
            assert process.poll() is None
        assert process.wait(20) == 0
