"""Limits a running process for a block, with cgroup v1 or v2. This needs root."""

import contextlib
import secrets
import subprocess
from collections.abc import Iterator
from pathlib import Path

MOUNT = Path("/sys/fs/cgroup")
IS_V2 = (MOUNT / "cgroup.controllers").exists()
# The default of both versions, and of Kubernetes.
CPU_PERIOD_US = 100_000


@contextlib.contextmanager
def limited(process: subprocess.Popen[str], file: str, value: int) -> Iterator[None]:
    """Moves a process to a new cgroup, in which `file` has `value`. Afterwards it is in the root cgroup."""
    controller = file.partition(".")[0]
    root = MOUNT if IS_V2 else MOUNT / controller
    if IS_V2 and controller not in (root / "cgroup.subtree_control").read_text().split():
        (root / "cgroup.subtree_control").write_text(f"+{controller}")
    group = root / f"lockstep-test-{secrets.token_hex(6)}"
    group.mkdir()
    try:
        (group / "cgroup.procs").write_text(str(process.pid))
        (group / file).write_text(str(value))
        yield
    finally:
        for pid in (group / "cgroup.procs").read_text().split():
            with contextlib.suppress(ProcessLookupError):
                (root / "cgroup.procs").write_text(pid)
        group.rmdir()


def cpu_quota(process: subprocess.Popen[str], percent: int) -> contextlib.AbstractContextManager[None]:
    """Limits a process to a share of one core."""
    return limited(process, "cpu.max" if IS_V2 else "cpu.cfs_quota_us", CPU_PERIOD_US * percent // 100)
