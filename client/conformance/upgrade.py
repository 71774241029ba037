"""Upgrades a cluster and rolls it back: `upgrade.py EARLIER CURRENT`. Run it with `.ci/upgrade`.

`LOCKSTEP_BINARY` becomes a link to the installed version. The holders and proxies keep the earlier one.
"""

import contextlib
import subprocess
import sys
import time
from pathlib import Path

from cluster import BINARY, NODES, Cluster, clean_environment, tls_flags, wait_until

EARLIER, CURRENT = (Path(argument).resolve() for argument in sys.argv[1:])
HELD = [f"/ls/team-{index % 8}/job-{index}" for index in range(32)]
LEASED = "/ls/team-0/lease"
# Longer than the default TTL, so that a holder that cannot renew loses its lock.
STEP_SECONDS = 12


def install(binary):
    Path(BINARY).unlink(missing_ok=True)
    Path(BINARY).symlink_to(binary)


def lock(cluster, name, *command):
    """Runs a command under a lock, with the earlier client and its default settings."""
    options = f"--endpoints {cluster.join(NODES)} {tls_flags('app')}".split()
    return subprocess.Popen(
        [EARLIER, "lock", name, *options, "--", *command],
        cwd=cluster.directory,
        env=clean_environment(),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )


def fences(cluster):
    return {name: [holder["token"] for holder in cluster.holders(name)] for name in (*HELD, LEASED)}


def keep_writing(cluster, last_fence):
    """Takes and releases a lock for one step. Returns its last fence."""
    deadline = time.monotonic() + STEP_SECONDS
    while time.monotonic() < deadline:
        writer = lock(cluster, "/ls/team-0/counter", "printenv", "LOCKSTEP_FENCE")
        output, _ = writer.communicate()
        assert writer.returncode == 0, "an acquire has failed"
        assert int(output) > last_fence, "a fence has not increased"
        last_fence = int(output)
    return last_fence


def roll(cluster):
    before = fences(cluster)
    last_fence = 0
    for binary in (CURRENT, EARLIER):
        install(binary)
        for node in NODES:
            cluster.restart(node)
            assert Path(f"/proc/{cluster.processes[node].pid}/exe").resolve() == binary
            # Over both rounds, each version leads followers of the other.
            cluster.transfer_leadership(node)
            last_fence = keep_writing(cluster, last_fence)
            cluster.await_health()
            assert fences(cluster) == before, "a lock was lost"
            print(f"{node} runs {binary}", flush=True)


install(EARLIER)
with contextlib.ExitStack() as stack:
    cluster = stack.enter_context(contextlib.closing(Cluster(Path(BINARY).parent)))
    cluster.create()
    release = cluster.block(LEASED)
    # One holder and one waiter for each lock. `cat` ends when its input closes.
    clients = [lock(cluster, name, "cat") for name in HELD * 2]
    for client in clients:
        stack.callback(client.terminate)
    wait_until(lambda: all(map(cluster.waiters, HELD)), "some acquires are not queued", 60)

    roll(cluster)

    release()
    assert all(client.poll() is None for client in clients), "a client has exited"
    for client in clients:
        client.stdin.close()
    assert all(client.wait(30) == 0 for client in clients), "a client has failed"
print(f"{len(HELD)} holders, their waiters and a lease survived the upgrade and the rollback")
