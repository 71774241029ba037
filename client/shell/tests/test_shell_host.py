"""client/shell/with-lock on a host that lacks something, and after an error in the script itself."""

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
import test_shell
from deployment import Deployment
from test_shell import finish, is_alive, read_fence

Run = Callable[..., subprocess.Popen[str]]
# The fixture.
run = test_shell.run
UNEXPECTED = "the script ended unexpectedly"
# Bash exits after the first error. After the second, it goes on to the script's next top-level command.
errors = pytest.mark.parametrize("error", [': "$undefined"', ": $((1 / 0))"], ids=["variable", "arithmetic"])


def test_constant_kernel_uuid_gives_no_two_jobs_one_lease(run: Run, tmp_path: Path) -> None:
    (tmp_path / "uuid").write_text("6f1c1b0e-5a53-4f0c-9d55-0c2f6a1de001\n")
    setup = f"mount --bind {tmp_path}/uuid /proc/sys/kernel/random/uuid"
    first = run("echo $LOCKSTEP_RUN_ID; exec sleep 100", "--owner", "ci", ttl=30, setup=setup)
    first_id = first.stdout.readline()
    assert finish(run("echo ran", "--try", "--owner", "ci", ttl=30, setup=setup), 75) == ""
    first.terminate()
    finish(first, 143)
    assert finish(run("echo $LOCKSTEP_RUN_ID", setup=setup), 0) != first_id


def test_command_does_not_run_without_random_bytes(run: Run) -> None:
    assert finish(run("echo ran", setup="mount --bind /dev/null /dev/urandom"), 70, "/dev/urandom") == ""


@pytest.mark.parametrize("option", ["--help", "--try"])
def test_host_without_proc_is_named(run: Run, option: str) -> None:
    assert finish(run("echo ran", option, setup="mount -t tmpfs none /proc"), 2, "needs Linux") == ""


def test_missing_ca_file_only_fails_a_renewal(deployment: Deployment, run: Run, name: str, tmp_path: Path) -> None:
    ca = tmp_path / "ca"
    ca.symlink_to(deployment.ca)
    process = run(f"rm {ca}; sleep 6; ln -s {deployment.ca} {ca}; sleep 8; exit 3", ttl=15, TLS_CA=ca)
    finish(process, 3, "renew-lease failed")
    assert deployment.admin.get(name).holders == []


def break_calls(monkeypatch: pytest.MonkeyPatch, flag: Path, error: str) -> None:
    """Replaces the script with a copy in which every call makes an error while `flag` exists."""
    copy = flag.with_name("with-lock")
    copy.write_text(test_shell.SCRIPT.read_text().replace("\nsend() {", f"\nsend() {{ [[ ! -e {flag} ]] || {error}"))
    copy.chmod(0o755)
    monkeypatch.setattr(test_shell, "SCRIPT", copy)


@errors
def test_error_before_the_command_is_reported(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, error: str
) -> None:
    break_calls(monkeypatch, tmp_path / "flag", error)
    (tmp_path / "flag").touch()
    process = run("echo ran")
    output, messages = process.communicate(timeout=30)
    assert (process.returncode, output) == (70, "") and UNEXPECTED in messages, messages


@errors
def test_error_during_the_command_is_reported(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, error: str
) -> None:
    break_calls(monkeypatch, tmp_path / "flag", error)
    process = run(f"echo $$; touch {tmp_path}/flag; exec sleep 100")
    command = read_fence(process)
    finish(process, 76, UNEXPECTED)
    assert not is_alive(command)


@errors
def test_error_in_the_release_is_reported(run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, error: str) -> None:
    break_calls(monkeypatch, tmp_path / "flag", error)
    finish(run(f"touch {tmp_path}/flag; exit 3", ttl=30), 3, "was not confirmed")
