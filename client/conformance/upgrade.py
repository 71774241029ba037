"""Follows docs/ops/upgrade.md, including a rollback: `upgrade.py EARLIER CURRENT`. Run it with `.ci/upgrade`.

`LOCKSTEP_BINARY` becomes a link to the installed version. The holders and proxies keep the earlier one, and the
operator uses the CLI of each.
"""

import contextlib
import json
import re
import subprocess
import sys
import textwrap
import time
from pathlib import Path

from cluster import BINARY, DOCS, NODES, Cluster, clean_environment, tls_flags, wait_until

EARLIER, CURRENT = (Path(argument).resolve() for argument in sys.argv[1:])
VERSIONS = (EARLIER, CURRENT)
HELD = [f"/ls/team-{index % 8}/job-{index}" for index in range(32)]
LEASED = "/ls/team-0/lease"
# Longer than the default TTL, so that a holder that cannot renew loses its lock.
STEP_SECONDS = 12
RESTART = "systemctl restart lockstep"


def install(binary):
    Path(BINARY).unlink(missing_ok=True)
    Path(BINARY).symlink_to(binary)


def documented(start: str, page: str = "ops/upgrade.md") -> str:
    """Returns the page's shell block that starts with the given text."""
    blocks = map(textwrap.dedent, re.findall(r"(?s)```sh\n(.*?)```", (DOCS / page).read_text()))
    [block] = [block for block in blocks if block.startswith(start)]
    return block


def attempt(cluster: Cluster, cli: Path, script: str) -> subprocess.CompletedProcess[str]:
    """Runs a script as the operator, with the given version of `lockstep`. Its `sudo` only prints the command."""
    environment = clean_environment() | {
        "CLI": str(cli),
        "LOCKSTEP_ENDPOINTS": cluster.join(NODES),
        "LOCKSTEP_TLS_CA": "certs/ca.crt",
        "LOCKSTEP_TLS_CERT": "certs/ops.crt",
        "LOCKSTEP_TLS_KEY": "certs/ops.key",
        "no_proxy": "*",
    }
    command = ["bash", "-c", 'lockstep() { "$CLI" "$@"; }; sudo() { echo "$@"; }\n' + script]
    return subprocess.run(command, cwd=cluster.directory, env=environment, capture_output=True, text=True, timeout=120)


def operate(cluster: Cluster, cli: Path, script: str) -> str:
    """Like `attempt`, for a script that must succeed. Returns its output."""
    done = attempt(cluster, cli, script)
    assert done.returncode == 0, f"with {cli}, `{script}` exited with {done.returncode}: {done.stdout}{done.stderr}"
    return done.stdout


def restart_checks(cluster: Cluster) -> list[tuple[Path, str]]:
    """The scripts that restart a node if the cluster can spare it, each with a CLI."""
    addresses = cluster.join(f"{node}-http" for node in NODES)
    by_readiness, count = re.subn(r"\{.*\}", f"{{{addresses}}}", documented("curl", "CHANGELOG.md"))
    assert count == 1, "the changelog's check has no list of addresses to replace"
    by_members = documented("lockstep members wait")
    return [(EARLIER, by_members), (CURRENT, by_members), (CURRENT, by_readiness)]


def refuse_restart_beside_a_crashed_node(cluster: Cluster) -> None:
    with cluster.killed(NODES[1]):
        for cli, script in restart_checks(cluster):
            done = attempt(cluster, cli, script.replace("--timeout 10m", "--timeout 5s"))
            assert done.returncode != 0 and RESTART not in done.stdout, f"with {cli}, `{script}` stops a second node"
    cluster.await_health()


def save_backup(cluster: Cluster, cli: Path) -> None:
    script = documented("lockstep snapshot save")
    file = script.split()[-1]
    operate(cluster, cli, script)
    for reader in VERSIONS:
        assert operate(cluster, reader, f"lockstep snapshot verify {file}").startswith("ok: 2 snapshots")
    (cluster.directory / file).unlink()


def inspect(cluster: Cluster) -> None:
    """Each CLI must find the cluster healthy, and read every member's levels."""
    cluster.await_health()
    for cli in VERSIONS:
        wait_until(lambda cli=cli: attempt(cluster, cli, "lockstep health").returncode == 0, f"health fails with {cli}")
        levels = operate(cluster, cli, documented("lockstep upgrade\n"))
        assert len(re.findall(r"(?m)^ +node \d+ .* supports ", levels)) == len(NODES), levels


def raise_level(cluster: Cluster) -> None:
    level = min(member["level_max"] for member in json.loads(cluster.operate("upgrade --json"))["members"])
    operate(cluster, CURRENT, f"LEVEL={level}\n" + documented("lockstep upgrade --to"))
    assert {cell["level"] for cell in json.loads(cluster.operate("upgrade --json"))["cells"]} == {level}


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


def relay_a_later_request(cluster: Cluster) -> None:
    """Sends `expire-session`, which the earlier nodes may not know, through a current proxy."""

    def call(method: str, **fields: object) -> dict[str, object]:
        tls = "--cacert certs/ca.crt --cert certs/app.crt --key certs/app.key"
        url = f"https://{cluster.addresses['proxy2']}/v1/{method}"
        return dict(json.loads(operate(cluster, CURRENT, f"curl --silent {tls} --json '{json.dumps(fields)}' {url}")))

    install(CURRENT)
    cluster.respawn_proxy("proxy2")
    wait_until(lambda: cluster.readiness("proxy2") == 200, "the current proxy is not ready")
    session = call("open-session", namespace="team-0", client_id="later", ttl_ms=10_000)["session"]
    reply = call("expire-session", session=session)
    assert not reply or reply["reason"] == "UNSUPPORTED", reply
    install(EARLIER)
    cluster.respawn_proxy("proxy2")
    wait_until(lambda: cluster.readiness("proxy2") == 200, "the earlier proxy is not ready")


def roll(cluster):
    before = fences(cluster)
    last_fence = 0
    inspect(cluster)
    # A raised level would prevent the rollback, so only the second upgrade is completed.
    for binary in (CURRENT, EARLIER, CURRENT):
        save_backup(cluster, Path(BINARY).resolve())
        install(binary)
        for node in NODES:
            for cli, script in restart_checks(cluster):
                assert operate(cluster, cli, script).endswith(f"{RESTART}\n")
            cluster.restart(node)
            assert Path(f"/proc/{cluster.processes[node].pid}/exe").resolve() == binary
            # Over the rounds, each version leads followers of the other.
            cluster.transfer_leadership(node)
            last_fence = keep_writing(cluster, last_fence)
            inspect(cluster)
            assert fences(cluster) == before, "a lock was lost"
            print(f"{node} runs {binary}", flush=True)
    raise_level(cluster)
    keep_writing(cluster, last_fence)
    inspect(cluster)
    assert fences(cluster) == before, "a lock was lost"


install(EARLIER)
with contextlib.ExitStack() as stack:
    cluster = stack.enter_context(contextlib.closing(Cluster(Path(BINARY).parent)))
    cluster.create()
    refuse_restart_beside_a_crashed_node(cluster)
    relay_a_later_request(cluster)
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
