"""`lockstep lock` and `lockstep elect` through long outages, and shortages on their host."""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from application import TTL
from cluster import NODES, Cluster, wait_until
from test_host import IDLE_SECONDS, without_descriptors, without_threads
from test_losses import await_ending

# After the TTL, a grace period of 45 s and one call timeout, a session can no longer be waited in.
LONG_OUTAGE = 70
UNAVAILABLE = 69
LOST = 76


@pytest.mark.parametrize("command", ["lock", "elect"])
def test_explicit_wait_outlasts_an_outage(cluster, name, command):
    unblock = cluster.block(name)
    with cluster.running(f"{command} {name} --wait 10m", "sh -c 'exit 3'") as waiter:
        cluster.await_waiter(name)
        with cluster.killed(*NODES):
            # The operator's commands have a call timeout of 30 s.
            time.sleep(LONG_OUTAGE + 20)
            assert waiter.poll() is None
        unblock()
        assert waiter.wait(30) == 3


@pytest.mark.parametrize("seconds", [8, LONG_OUTAGE])
def test_wait_that_ends_in_an_outage_reports_it(cluster, name, seconds):
    cluster.block(name)
    started = time.monotonic()
    with cluster.running(f"lock {name} --wait {seconds}s", "true") as waiter:
        cluster.await_waiter(name)
        with cluster.killed(*NODES):
            assert waiter.wait(seconds + 60) == UNAVAILABLE
            assert time.monotonic() - started >= seconds


def test_explicit_wait_does_not_outlast_refused_credentials(cluster, name):
    deny_list = cluster.directory / "denied"
    cluster.block(name)
    with cluster.running(f"lock {name} --wait 10m", "true") as waiter:
        cluster.await_waiter(name)
        deny_list.write_text(cluster.run("cert show --fingerprint certs/ops.crt"))
        try:
            assert waiter.wait(LONG_OUTAGE + 50) == UNAVAILABLE
        finally:
            deny_list.write_text("")


@pytest.mark.parametrize("shortage", [without_threads, without_descriptors])
def test_command_survives_a_brief_shortage(cluster, name, shortage):
    with cluster.running(f"lock {name}", f"sleep {IDLE_SECONDS + 2 * TTL}") as holder:
        wait_until(lambda: cluster.holders(name), "the lock is not held")
        time.sleep(IDLE_SECONDS)
        (node,) = cluster.connected_nodes(holder)
        with contextlib.ExitStack() as stack:
            with shortage(holder):
                stack.enter_context(cluster.killed(node))
                time.sleep(2)
            assert holder.wait(3 * TTL) == 0


@pytest.mark.parametrize("shortage", [without_threads, without_descriptors])
def test_command_starts_after_a_shortage_at_its_grant(cluster, name, shortage):
    unblock = cluster.block(name)
    with cluster.running(f"lock {name}", "sh -c 'exit 3'") as waiter:
        cluster.await_waiter(name)
        with shortage(waiter):
            unblock()
            time.sleep(2)
        assert waiter.wait(TTL) == 3


@contextlib.contextmanager
def holding(cluster: Cluster, arguments: str, signals: Path, shutdown: str) -> Iterator[None]:
    """Runs a command that must lose its lock. Each SIGTERM adds a line to `signals`, and then runs `shutdown`."""
    script = f'trap "echo >> {signals}; {shutdown}" TERM; : > {signals}; for _ in $(seq 600); do sleep 0.1; done'
    with cluster.running(f"{arguments} --ttl 15s", f"sh -c '{script}'") as holder:
        wait_until(signals.exists, "the command has not started")
        yield
        assert holder.wait(30) == LOST


# During the slow shutdown, the session is renewed again.
@pytest.mark.parametrize("shutdown", ["exit", "sleep 2.5; exit"], ids=["quick", "slow"])
@pytest.mark.parametrize("command", ["lock", "elect"])
def test_missed_renewal_is_recorded_as_expired(
    cluster: Cluster, name: str, tmp_path: Path, command: str, shutdown: str
) -> None:
    signals = tmp_path / "signals"
    with holding(cluster, f"{command} {name}", signals, shutdown), cluster.frozen(*NODES):
        wait_until(signals.read_text, "the command is not stopped")
    assert await_ending(cluster, name) == "expired"


def test_max_hold_is_not_recorded_as_expired(cluster: Cluster, name: str, tmp_path: Path) -> None:
    with holding(cluster, f"lock {name} --max-hold 5s", tmp_path / "signals", "exit"):
        pass
    assert await_ending(cluster, name) == "released"


def test_missed_renewal_after_a_request_to_release_is_not_recorded_as_expired(
    cluster: Cluster, name: str, tmp_path: Path
) -> None:
    signals = tmp_path / "signals"
    with holding(cluster, f"lock {name}", signals, f"[ \\$(wc -l < {signals}) = 1 ] || exit"):
        cluster.operate(f"revoke {name} {cluster.holders(name)[0]['token']}")
        wait_until(signals.read_text, "the command is not asked to stop")
        with cluster.frozen(*NODES):
            wait_until(lambda: signals.read_text() == "\n\n", "the command is not stopped")
    assert await_ending(cluster, name) == "released"
