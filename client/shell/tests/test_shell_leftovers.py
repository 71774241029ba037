"""What client/shell/with-lock does with the processes that its command leaves behind."""

import contextlib
import lzma
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import test_shell
from deployment import Deployment
from test_shell import CONFINE, FOREIGN, find_watchdog, finish, is_alive, paused, read_fence

Run = Callable[..., subprocess.Popen[str]]
# The fixture.
run = test_shell.run
WAITING = "the command exited but left processes running; holding the lock for up to 60s for "
STOPPING = "stopping its remaining processes: "
# Only SIGKILL ends it.
STUBBORN = """sh -c 'trap "" TERM; echo $$; exec sleep 100'"""
# `timeout` moves to a process group of its own.
launchers = pytest.mark.parametrize("launcher", ["", "timeout 100"], ids=["same group", "other group"])


def expect_wait(process: subprocess.Popen[str], leftover: int) -> None:
    line = process.stderr.readline()
    assert WAITING in line and f"sleep (pid {leftover})" in line, line


def shorten(monkeypatch: pytest.MonkeyPatch, directory: Path, **limits_ms: int) -> None:
    """Replaces the script with a copy that has other values for some constants."""
    text = test_shell.SCRIPT.read_text()
    for constant, value in limits_ms.items():
        text, count = re.subn(rf"\b{constant}=\d+", f"{constant}={value}", text)
        assert count == 1, constant
    copy = directory / "with-lock"
    copy.write_text(text)
    copy.chmod(0o755)
    monkeypatch.setattr(test_shell, "SCRIPT", copy)


@pytest.mark.parametrize(
    "work",
    ["seq 300000 | {xz} &", "seq 300000 | tee >({xz}) > /dev/null", "timeout 100 sh -c 'seq 300000 | {xz}' &"],
    ids=["background", "substitution", "other group"],
)
def test_leftovers_finish_before_the_release(run: Run, tmp_path: Path, work: str) -> None:
    output = tmp_path / "out.xz"
    process = run(work.format(xz=f"(cat > {tmp_path}/in; sleep 1; xz -1 < {tmp_path}/in > {output})"))
    assert process.wait(30) == 0
    assert lzma.decompress(output.read_bytes()).split()[-1] == b"300000"


def test_leftovers_keep_the_lock_beyond_the_ttl(deployment: Deployment, run: Run, name: str) -> None:
    # The last process starts during the wait, in a group of its own.
    process = run("echo $LOCKSTEP_FENCE; (sleep 2; timeout 100 sh -c 'sleep 6; echo done' &) & exit 3")
    fence = read_fence(process)
    time.sleep(6.5)
    assert deployment.admin.check(name, fence)
    output, errors = process.communicate(timeout=30)
    assert (process.returncode, output) == (3, "done\n")
    assert errors.count("\n") == 1 and WAITING in errors, errors
    assert deployment.admin.get(name).holders == []


def test_leftovers_are_stopped_after_a_minute(deployment: Deployment, run: Run, name: str) -> None:
    started = time.monotonic()
    process = run(f"{STUBBORN} & timeout 100 {STUBBORN} & exit 3", ttl=30)
    leftovers = [read_fence(process) for _ in range(2)]
    with deployment.admin.lock(name, timeout=80):
        assert time.monotonic() - started > 60 and not any(map(is_alive, leftovers))
    _, stop = process.communicate(timeout=30)[1].splitlines()
    assert process.returncode == 3 and f"the command exited 60s ago; {STOPPING}" in stop
    assert all(f"sleep (pid {pid})" in stop for pid in leftovers), stop


@pytest.mark.parametrize(("code", "expected"), [(0, 76), (3, 3)])
def test_stopped_upload_is_no_success(
    deployment: Deployment, run: Run, name: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, code: int, expected: int
) -> None:
    shorten(monkeypatch, tmp_path, LEFTOVER_TIMEOUT_MS=2000)
    process = run(f"echo dump | tee >(sleep 100; echo uploaded); exit {code}", ttl=30)
    assert finish(process, expected, f"the command exited 2s ago; {STOPPING}") == "dump\n"
    assert deployment.admin.get(name).holders == []


def test_signal_that_stops_a_leftover_is_no_success(run: Run) -> None:
    process = run("sleep 100 & echo $!", ttl=30)
    expect_wait(process, read_fence(process))
    process.terminate()
    finish(process, 76, STOPPING)


def test_clean_shutdown_is_a_success(run: Run) -> None:
    process = run("trap 'kill $!; wait; exit 0' TERM; (echo 1; exec sleep 100) & wait", ttl=30)
    read_fence(process)
    process.terminate()
    assert process.communicate(timeout=30) == ("", "") and process.returncode == 0


# As on a host with many processes, no scan finishes within a limit of 0.
@pytest.mark.parametrize("search_ms", [150, 0])
def test_zombie_is_no_stopped_work(run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, search_ms: int) -> None:
    shorten(monkeypatch, tmp_path, LEFTOVER_TIMEOUT_MS=2000, SEARCH_MS=search_ms)
    # The daemon never reaps its child, which stays in the command's group.
    process = run("(sleep 0.5 & exec setsid sleep 100) > /dev/null 2>&1 & echo $!; sleep 1", ttl=30)
    daemon = read_fence(process)
    try:
        errors = process.communicate(timeout=30)[1]
        assert process.returncode == 0 and STOPPING not in errors, errors
    finally:
        os.kill(daemon, signal.SIGKILL)


def test_orphan_that_a_slow_scan_has_missed_is_no_success(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    shorten(monkeypatch, tmp_path, SEARCH_MS=0)
    finish(run("timeout 100 sleep 100 & sleep 1", ttl=30), 76, STOPPING)


@pytest.mark.parametrize("setsid", ["os.setsid()", "os.setpgid(0, 0)"], ids=["session", "group"])
def test_reused_id_of_a_finished_su_session_is_spared(run: Run, tmp_path: Path, setsid: str) -> None:
    # In a PID namespace, the test can choose the next id. All its processes end with the first.
    host = tmp_path / "host.py"
    host.write_text(f"""if True:
        import os, subprocess, sys, time
        script = subprocess.Popen(sys.argv[1:], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        session = int(script.stdout.readline())
        script.stdout.readline()
        # The watchdog must see that the session has ended.
        time.sleep(2)
        with open("/proc/sys/kernel/ns_last_pid", "w") as file:
            file.write(str(session - 1))
        stranger = subprocess.Popen(["sleep", "100"], preexec_fn=lambda: {setsid})
        assert stranger.pid == session
        script.communicate(timeout=20)
        print(script.returncode, stranger.poll())
    """)
    setup = f'set -- unshare --pid --kill-child --mount-proc setsid {sys.executable} {host} "$@"'
    process = run("su nobody -s /bin/sh -c 'echo $$; sleep 3'; echo; read; exit 1", ttl=60, setup=setup)
    assert process.communicate(timeout=30) == ("1 None\n", "")


@pytest.mark.parametrize(
    "daemon",
    [
        "setsid sleep 100 > /dev/null 2>&1 & echo $!",
        'eval "$(ssh-agent -s)" > /dev/null; echo $SSH_AGENT_PID',
        # A leftover starts this one during the wait.
        "(sleep 0.3; setsid sleep 100 > /dev/null 2>&1 & echo $!; sleep 0.2) &",
    ],
    ids=["setsid", "ssh-agent", "late"],
)
def test_daemon_is_neither_awaited_nor_stopped(run: Run, daemon: str) -> None:
    process = run(daemon)
    pid = read_fence(process)
    try:
        finish(process, 0)
        assert is_alive(pid)
    finally:
        os.kill(pid, signal.SIGTERM)


def test_other_job_of_the_session_is_neither_awaited_nor_stopped(run: Run) -> None:
    other = "(sleep 0.5; set -m; sleep 100 > /dev/null 2>&1 & echo $!) &"
    process = run("sleep 2", setup=f"{other} true")
    pid = read_fence(process)
    try:
        assert process.communicate(timeout=30) == ("", "") and process.returncode == 0
        assert is_alive(pid)
    finally:
        os.kill(pid, signal.SIGKILL)


@launchers
@pytest.mark.parametrize("stop", ["SIGTERM", "SIGINT", "SIGHUP", "revoke", "forced revoke", "killed watchdog"])
def test_stop_ends_the_wait(deployment: Deployment, run: Run, name: str, launcher: str, stop: str) -> None:
    process = run(f"echo $$; {launcher} {STUBBORN} & exit 3")
    command, leftover = read_fence(process), read_fence(process)
    expect_wait(process, leftover)
    (holder,) = deployment.admin.get(name).holders
    if stop.startswith("SIG"):
        process.send_signal(signal.Signals[stop])
    elif stop == "killed watchdog":
        os.kill(find_watchdog(process.pid, command), signal.SIGKILL)
    else:
        deployment.admin.revoke(name, holder.token, holder.session, force=stop == "forced revoke")
    process.wait(15)
    assert not is_alive(leftover)
    if stop.startswith("SIG"):
        finish(process, 3, STOPPING)
    else:
        finish(process, 76, "lost")


@launchers
@pytest.mark.parametrize("fault", ["frozen proxy", "stopped script", "killed script"])
def test_leftovers_end_before_the_next_grant(
    deployment: Deployment, run: Run, name: str, launcher: str, fault: str
) -> None:
    process = run(f"{launcher} {STUBBORN} &", PROXY=deployment.proxies[1])
    leftover = read_fence(process)
    expect_wait(process, leftover)
    if fault == "killed script":
        os.killpg(process.pid, signal.SIGKILL)
    victim = deployment.processes["proxy1"] if fault == "frozen proxy" else process
    with paused(victim), deployment.admin.lock(name, timeout=30):
        assert not is_alive(leftover)
    finish(process, -signal.SIGKILL if fault == "killed script" else 76)


@pytest.mark.parametrize("stop", ["signal", "frozen proxy", "forced revoke", "killed script", "killed watchdog"])
def test_stop_ends_an_orphan_in_another_group(deployment: Deployment, run: Run, name: str, stop: str) -> None:
    daemon = "setsid --fork sh -c 'echo $$; exec sleep 100 > /dev/null 2>&1' | cat"
    process = run(f"echo $$; {daemon}; (timeout 100 {STUBBORN} &); exec sleep 100", PROXY=deployment.proxies[1])
    command, daemon, orphan = (read_fence(process) for _ in range(3))
    try:
        time.sleep(2)
        if stop == "signal":
            process.terminate()
        elif stop == "killed script":
            process.kill()
        elif stop == "killed watchdog":
            os.kill(find_watchdog(process.pid, command), signal.SIGKILL)
        elif stop == "forced revoke":
            (holder,) = deployment.admin.get(name).holders
            deployment.admin.revoke(name, holder.token, holder.session, force=True)
            process.wait(30)
        fault = paused(deployment.processes["proxy1"]) if stop == "frozen proxy" else contextlib.nullcontext()
        with fault, deployment.admin.lock(name, timeout=30):
            assert (is_alive(orphan), is_alive(daemon)) == (False, True)
    finally:
        for pid in filter(is_alive, [daemon, orphan]):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_only_a_request_to_exit_prevents_the_wait(run: Run, number: signal.Signals) -> None:
    process = run("trap 'exit 3' TERM HUP; (echo 1; sleep 3; echo done) & wait")
    read_fence(process)
    process.send_signal(number)
    assert finish(process, 3) == ("done\n" if number == signal.SIGHUP else "")


@pytest.mark.parametrize(("end", "code"), [("kill -KILL $$", 137), ("exit 255", 255)])
def test_leftovers_of_a_killed_command_are_named_and_stopped(run: Run, tmp_path: Path, end: str, code: int) -> None:
    program = tmp_path / "a\n\x1b[1m) S 1"
    program.symlink_to("/bin/sleep")
    process = run(["bash", "-c", f'"$0" 100 & echo $!; for _ in {{1..6}}; do sleep 100 & done; sleep 1; {end}', program])
    leftover = read_fence(process)
    errors = process.communicate(timeout=30)[1]
    assert process.returncode == code and errors.count("\n") == 1, errors
    assert errors.startswith(f"with-lock: the command ended with code {code}; {STOPPING}"), errors
    assert rf"$'a\n\E[1m) S 1' (pid {leftover})" in errors and errors.endswith(" and 2 more\n"), errors


def test_leftover_that_is_hidden_is_awaited(run: Run) -> None:
    foreign = [*FOREIGN[:-1], "sleep 3; echo done"]
    process = run(["bash", "-c", '"$@" &', "bash", *foreign], setup=f"mount -t proc -o hidepid=2 proc /proc; {CONFINE}")
    output, errors = process.communicate(timeout=30)
    assert (process.returncode, output, errors) == (0, "done\n", f"with-lock: {WAITING}a process hidden from /proc\n")


@pytest.mark.parametrize(("work", "code"), [("true", 0), ("sleep 0.1 & wait; exit 3", 3), ("kill -KILL $$", 137)])
def test_command_without_leftovers_causes_no_message(run: Run, work: str, code: int) -> None:
    process = run(work)
    assert process.communicate(timeout=30) == ("", "") and process.returncode == code


def test_variables_of_an_enclosing_lock_are_removed(run: Run, name: str) -> None:
    stems = ["TOKEN", "SESSION", "SLOT", "LOCK", "FENCE"]
    outer = {stem + number: "outer" for stem in stems for number in ("", "_1", "_12")}
    variables = dict(line.split("=", 1) for line in finish(run(["env"], **outer), 0).splitlines())
    assert "outer" not in variables.values()
    assert variables["LOCKSTEP_LOCK"] == name and "LOCKSTEP_TOKEN_FILE" in variables
