"""The rules and advice of the guides that hold for both `lockstep lock` and client/shell/with-lock."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from deployment import BINARY, Deployment, wait_until
from test_shell import SCRIPT, is_alive

GUIDES = Path(__file__).parents[4] / "docs/guide"
SU = "su nobody -s /bin/sh"
# Prints its process id. The shell above it stays the session's leader.
JOB = "sh -c 'echo $$; exec sleep 100 > /dev/null 2>&1'; true"
SERVER = "nohup sleep 100 > /dev/null 2>&1 & echo $!"
DETACHED_SERVER = "setsid --fork sh -c 'echo $$; exec sleep 100 > /dev/null 2>&1'"
PYTHON_TIMEOUT = f"{sys.executable} -c 'import subprocess, sys; subprocess.run(sys.argv[1:], timeout=3)'"
STOPPING = "stopping the work behind su or runuser"
SPARED = "these processes keep running without the lock: "


@dataclass(frozen=True)
class Run:
    process: subprocess.Popen[str]
    # The process id that the script has printed first.
    pid: int
    # A surviving server would keep a pipe open.
    errors: Path

    def finish(self, code: int) -> str:
        assert self.process.wait(30) == code, self.errors.read_text()
        return self.errors.read_text()


Start = Callable[..., Run]


@pytest.fixture(params=["cli", "with-lock"])
def wrapper(request: pytest.FixtureRequest) -> list[str]:
    return [BINARY, "lock"] if request.param == "cli" else [str(SCRIPT)]


@pytest.fixture
def environment(deployment: Deployment) -> dict[str, str]:
    return {
        "PATH": f"{Path(BINARY).parent}:{os.environ['PATH']}",
        "LOCKSTEP_ENDPOINTS": deployment.endpoints,
        "LOCKSTEP_PROXY": deployment.balancer,
        "LOCKSTEP_TLS_CA": str(deployment.ca),
        "LOCKSTEP_TOKEN_FILE": str(deployment.token_file),
    }


@pytest.fixture
def start(wrapper: list[str], environment: dict[str, str], name: str, tmp_path: Path) -> Iterator[Start]:
    def end(pid: int) -> None:
        if is_alive(pid):
            os.kill(pid, signal.SIGKILL)

    def start(script: str, argument: str = JOB) -> Run:
        """Runs a script under the lock, with `argument` as its `$0`."""
        command = [*wrapper, name, "--ttl", "15s", "--", "sh", "-c", script, argument]
        errors = stack.enter_context((tmp_path / "errors").open("w"))
        process = subprocess.Popen(
            command, env=environment, stdout=subprocess.PIPE, stderr=errors, text=True, start_new_session=True
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        pid = int(process.stdout.readline())
        stack.callback(end, pid)
        return Run(process, pid, tmp_path / "errors")

    with contextlib.ExitStack() as stack:
        yield start


@pytest.mark.parametrize(
    ("script", "job", "code"),
    [
        pytest.param(f'exec timeout 2 {SU} -c "$0"', JOB, 124, id="timeout"),
        pytest.param('timeout 2 runuser nobody -s /bin/sh -c "$0"', JOB, 124, id="runuser"),
        pytest.param(f'timeout 2 {SU} - -c "$0"', JOB, 124, id="login"),
        pytest.param(f'{PYTHON_TIMEOUT} {SU} -c "$0"', JOB, 1, id="python"),
        pytest.param(f'timeout -s KILL 3 {SU} -c "$0" || exit 1', JOB, 1, id="killed"),
        pytest.param(f'timeout 2 {SU} -c "$0"', f"timeout 100 {JOB}", 124, id="other group"),
        pytest.param(f"timeout 3 su -c '{SU} -c \"$0\"; true' root \"$0\"", JOB, 124, id="nested"),
        pytest.param(f'setsid {SU} -c "$0" & sleep 3; exit 1', JOB, 1, id="su still runs"),
        # `su` exits 2 s after the signal.
        pytest.param(f'timeout 2 {SU} -c "$0"; sleep 3.5; exit 1', JOB, 1, id="cleanup"),
        pytest.param(f'timeout 2 {SU} -c "$0"; sleep 2; exit 255', JOB, 255, id="crash"),
    ],
)
def test_failure_stops_the_work_behind_su(
    deployment: Deployment, start: Start, name: str, script: str, job: str, code: int
) -> None:
    run = start(script, job)
    with deployment.admin.lock(name, timeout=30):
        assert not is_alive(run.pid)
    errors = run.finish(code)
    assert f"sleep (pid {run.pid})" in errors and SPARED not in errors, errors


@pytest.mark.parametrize("stop", ["signal", "forced revoke", "killed holder"])
def test_stop_ends_the_work_behind_a_recent_su(deployment: Deployment, start: Start, name: str, stop: str) -> None:
    # The shutdown outlasts the time for which `su` is remembered.
    run = start(f"trap 'sleep 6; exit' TERM; timeout -s KILL 3 {SU} -c \"$0\"; echo; sleep 100 & wait")
    run.process.stdout.readline()
    if stop == "signal":
        run.process.terminate()
    elif stop == "killed holder":
        run.process.kill()
    else:
        (holder,) = deployment.admin.get(name).holders
        deployment.admin.revoke(name, holder.token, holder.session, force=True)
        run.finish(76)
    with deployment.admin.lock(name, timeout=30):
        assert not is_alive(run.pid)


def test_work_behind_su_keeps_the_lock_until_it_has_shut_down(deployment: Deployment, start: Start, name: str) -> None:
    job = """sh -c 'trap "sleep 2; echo job; exit" TERM; echo $$; sleep 100 & wait'; true"""
    # The command's other background work is awaited, as after any failure.
    run = start(f'(sleep 8; echo other) & timeout 2 {SU} -c "$0"', job)
    with deployment.admin.lock(name, timeout=30):
        assert not is_alive(run.pid)
    assert sorted(run.process.stdout.read().split()) == ["job", "other"]
    assert STOPPING in run.finish(124)


def test_work_behind_su_that_ignores_sigterm_is_killed(deployment: Deployment, start: Start, name: str) -> None:
    run = start(f'timeout 2 {SU} -c "$0"', f"trap '' TERM; {JOB}")
    with deployment.admin.lock(name, timeout=90):
        assert not is_alive(run.pid)
    run.finish(124)


@pytest.mark.parametrize(
    ("script", "job", "code"),
    [
        pytest.param(f'{SU} -c "$0"; sleep 2; exit 1', SERVER, 1, id="brief su"),
        pytest.param(f'{SU} -c "$0"', f"{SERVER}; sleep 2.5", 0, id="success"),
        pytest.param(f'{SU} -c "$0"; sleep 7; exit 1', f"{SERVER}; sleep 2.5", 1, id="earlier su"),
        pytest.param(f'{SU} -c "$0"; exit 1', f"{DETACHED_SERVER}; sleep 2.5", 1, id="own session"),
        pytest.param('setsid --wait sh -c "$0"; exit 1', f"{SERVER}; sleep 2.5", 1, id="no su"),
        pytest.param(f'setsid --fork {SU} -c "$0"; sleep 3; exit 1', JOB, 1, id="su of a daemon"),
        pytest.param(f'(setsid {SU} -c "$0" & sleep 0.8); sleep 3; exit 1', JOB, 1, id="later daemon"),
        pytest.param(f"{DETACHED_SERVER}; sleep 3; exit 255", "", 255, id="setsid before a crash"),
    ],
)
def test_server_survives(start: Start, script: str, job: str, code: int) -> None:
    run = start(script, job)
    assert STOPPING not in run.finish(code)
    time.sleep(0.2)
    assert is_alive(run.pid)


@pytest.mark.parametrize(
    ("script", "job", "code"),
    [
        pytest.param(f"trap 'sleep 7' EXIT; timeout 3 {SU} -c \"$0\" || exit", JOB, 124, id="slow trap"),
        pytest.param(f'{SU} -c "$0"', f"{SERVER}; sleep 2.5", 0, id="success"),
        pytest.param(f'{SU} -c "$0"; sleep 2', f"bash -mc '{SERVER}'; sleep 2.5", 0, id="other group"),
    ],
)
def test_surviving_work_behind_su_is_named(start: Start, script: str, job: str, code: int) -> None:
    run = start(script, job)
    assert f"(pid {run.pid})" in run.finish(code).partition(SPARED)[2]
    assert is_alive(run.pid)


def test_failure_behind_su_without_leftovers_causes_no_message(start: Start) -> None:
    assert start(f'{SU} -c "$0"', "echo $$; sleep 2.5; exit 3").finish(3) == ""


def test_documented_lease_is_renewed_inside_a_wrapper(
    deployment: Deployment, wrapper: list[str], environment: dict[str, str], name: str, tmp_path: Path
) -> None:
    script = re.search(r"(?s)```sh\n(.*?)```", (GUIDES / "leases.md").read_text())[1].replace("/ls/ci/deploy", name)
    renewal = re.search(r"lockstep lease \"\$1\"[^;]*", script)[0].replace('"$1"', "renew")
    for step, code in [("migrate.sh", f"{' '.join(wrapper)} {name}-inner -- sh -c '{renewal}'"), ("deploy.sh", "")]:
        (tmp_path / step).write_text(f"#!/bin/sh\n{code}\n")
        (tmp_path / step).chmod(0o755)
    subprocess.run(["sh", "-c", script], env=environment, cwd=tmp_path, check=True, timeout=30)
    wait_until(lambda: not deployment.admin.get(name).holders)
