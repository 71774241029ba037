"""Runs `cluster.py` in private namespaces and cgroups, and checks that the host is unchanged afterwards."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

from shell import run, wait

MEMORY_BYTES_MAX = 8 << 30
# No namespace isolates these. The kubelet overwrites them unless it reads these values.
KUBELET_SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1000000,
    "kernel/keys/root_maxbytes": 25000000,
}
# With their default settings, the cluster's programs would create these.
DEFAULT_PATHS = ["/etc/cni/net.d", "/opt/containerd", "/run/containerd", "/usr/libexec/kubernetes", "/var/lib/cni",
                 "/var/lib/kubelet", "/var/log/pods"]


def observe():
    names = [*KUBELET_SYSCTLS, "net/ipv4/ip_forward", "net/netfilter/nf_conntrack_max"]
    sysctls = [Path("/proc/sys", name) for name in names]
    return {path: path.read_text() for path in sysctls if path.exists()} | {path: Path(path).exists() for path in DEFAULT_PATHS}


def create_cgroup(path):
    path.mkdir()
    for name in ["cpuset.cpus", "cpuset.mems"]:
        if (path.parent / name).exists():
            (path / name).write_text((path.parent / name).read_text())
    for name in ["memory.limit_in_bytes", "memory.max"]:
        if (path / name).exists():
            (path / name).write_text(str(MEMORY_BYTES_MAX))


def remove_cgroups(paths):
    """Returns whether all are gone. A cgroup is busy until its processes have exited."""
    for path in paths:
        for directory, _, _ in os.walk(path, topdown=False):
            with contextlib.suppress(OSError):
                os.rmdir(directory)
    return not any(path.exists() for path in paths)


def main():
    for number in [signal.SIGTERM, signal.SIGHUP, signal.SIGINT]:
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    name = f"lockstep-kubernetes-{os.getpid()}"
    cgroups = [Path(mount, name) for mount in run("findmnt --list --noheadings --types cgroup,cgroup2 --output target").split()]
    before = observe()
    unshare = "setpriv --pdeathsig KILL unshare --pid --fork --kill-child --mount-proc --mount --net --uts --ipc".split()
    # The shell reaps orphans. When it exits, the kernel kills every other process of the namespace.
    init = ["bash", "-c", '"$@"; exit', "init"]
    try:
        for path in cgroups:
            create_cgroup(path)
        with subprocess.Popen([*unshare, *init, sys.executable, Path(__file__).with_name("cluster.py"), name, *sys.argv[1:]]) as child:
            try:
                Path("unshare.pid").write_text(str(child.pid))
                return child.wait()
            finally:
                child.kill()
    finally:
        Path("enter").unlink(missing_ok=True)
        wait("the cluster has stopped", lambda: remove_cgroups(cgroups))
        assert before.items() <= observe().items(), f"the host changed from {before} to {observe()}"


if __name__ == "__main__":
    sys.exit(main())
