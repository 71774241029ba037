"""A holder stays safe through faults on its own host: blocked output, and no threads or descriptors."""

import contextlib
import fcntl
import os
import re
import resource
import secrets
import subprocess
import time

import pytest

from application import TTL
from cgroups import limited
from cluster import BALANCER_NAME, HOST, NODES, PROXY_NAME, wait_until
from driver import NATIVE, libraries, only
from network import Relay

# Runtimes end a thread that has been idle for 10 s, and then need a new one.
IDLE_SECONDS = 12


@pytest.fixture
def full_pipe():
    """A descriptor on which every write blocks."""
    reader, writer = os.pipe()
    os.write(writer, bytes(fcntl.fcntl(writer, fcntl.F_GETPIPE_SZ)))
    yield writer
    os.close(reader)
    os.close(writer)


@libraries
def test_blocked_stderr_delays_nothing(cluster, start, name, full_pipe):
    worker = start(stderr=full_pipe, KEEP_PROXY_ORDER="true", ttl=TTL)
    fences = {id: worker.acquire(id, f"{name}-{id}") for id in ("released", "lost")}
    worker.acquire("lease", name, "lease:60000")
    for server in worker.servers:
        with cluster.killed(server):
            worker.ask("renew lease 60000", "renewed")
            time.sleep(TTL / 2)
        cluster.await_health()
    with cluster.killed(*worker.servers):
        time.sleep(2)
    time.sleep(TTL)
    for id, fence in fences.items():
        worker.expect_held(id, fence)
    worker.release("released")
    cluster.await_unused(f"{name}-released", timeout=2)
    with cluster.killed(*worker.servers):
        worker.expect("lost", "lost", timeout=TTL + 1)
    worker.acquire("again", f"{name}-released", wait=15_000)
    worker.process.stdin.close()
    assert worker.process.wait(10) == 0


def without_threads(process):
    """Makes the creation of threads fail for a block."""
    return limited(process, "pids.max", 0)


@contextlib.contextmanager
def without_descriptors(process):
    """Makes opening files and sockets fail for a block."""
    soft, hard = resource.prlimit(process.pid, resource.RLIMIT_NOFILE)
    # `poll` fails if it is given more descriptors than this limit.
    resource.prlimit(process.pid, resource.RLIMIT_NOFILE, (3, hard))
    try:
        yield
    finally:
        resource.prlimit(process.pid, resource.RLIMIT_NOFILE, (soft, hard))


@only("java")
def test_connect_needs_only_one_descriptor(cluster, start, name):
    worker = start(ttl=TTL, KEEP_PROXY_ORDER="true")
    fence = worker.acquire("a", name)
    pid = worker.process.pid
    connections = re.findall(rf"pid={pid},fd=(\d+)", subprocess.check_output(["ss", "-Htnp"], text=True))
    # Only one descriptor is below the limit and free, even after the client has closed its connections.
    used = {int(fd) for fd in os.listdir(f"/proc/{pid}/fd") if fd not in connections}
    lowest_free = min(set(range(len(used) + 1)) - used)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (lowest_free + 1, lowest_free + 1))
    with cluster.killed(worker.servers[0]):
        time.sleep(TTL + 2)
        worker.expect_held("a", fence)


shortages = pytest.mark.parametrize("shortage", [without_threads, without_descriptors])


@pytest.fixture
def relay(cluster, start):
    with Relay(cluster, NODES[0] if start.language in NATIVE else "proxy1") as relay:
        yield relay


def start_holder(cluster, start, relay, name):
    """Starts a worker that reaches the relay by a host name. Returns it, and the fences of its locks."""
    hosts = cluster.directory / "relay-hosts"
    hosts.write_text(f"{HOST} {BALANCER_NAME} {PROXY_NAME}\n")
    names = {"ENDPOINTS": f"{BALANCER_NAME}:{relay.port}", "PROXY": f"{PROXY_NAME}:{relay.port}"}
    # Reading a token file again would keep a thread of the runtime busy.
    credentials = {"TOKEN_FILE": None, "TLS_CERT": "certs/app.crt", "TLS_KEY": "certs/app.key"}
    worker = start(files={"/etc/hosts": hosts}, ttl=TTL, **names, **credentials)
    fences = {id: worker.acquire(id, f"{name}-{id}") for id in "abc"}
    time.sleep(IDLE_SECONDS)
    return worker, fences


@libraries
@shortages
def test_brief_shortage_costs_no_lock(cluster, start, relay, name, shortage):
    worker, fences = start_holder(cluster, start, relay, name)
    # One of the shortages includes a keep-alive, wherever they fall in its interval.
    for _ in range(2):
        with shortage(worker.process):
            relay.disconnect()
            time.sleep(2)
        time.sleep(TTL * 2 / 3 - 2 + TTL / 6)
    time.sleep(TTL / 2)
    for id, fence in fences.items():
        worker.expect_held(id, fence)
    worker.acquire("other", name)


@libraries
@shortages
def test_loss_is_reported_during_a_shortage(cluster, start, relay, name, shortage):
    worker, fences = start_holder(cluster, start, relay, name)
    with cluster.killed(*worker.servers), shortage(worker.process):
        time.sleep(TTL)
        for id in fences:
            worker.expect(id, "lost", timeout=1)
    for id in fences:
        worker.acquire(f"{id}-again", f"{name}-{id}", wait=30_000)


@pytest.fixture
def directory(cluster):
    """An empty directory in the workers' working directory."""
    path = cluster.directory / secrets.token_hex(6)
    path.mkdir()
    return path


def link(path, target):
    """Creates or swaps a symbolic link, as Kubernetes does to rotate a secret."""
    path.parent.mkdir(parents=True, exist_ok=True)
    staged = path.with_name("staged")
    staged.symlink_to(target)
    staged.rename(path)


# A Java process cannot change its working directory.
with_chdir = only("go", "node", "python", "rust")


@with_chdir
def test_ca_in_a_new_working_directory_is_not_trusted(cluster, start, name, directory):
    path = f"{directory.name}/ca.crt"
    link(cluster.directory / path, cluster.directory / "other/ca.crt")
    link(directory / path, cluster.directory / "certs/ca.crt")
    worker = start(TLS_CA=path, TOKEN_FILE=cluster.directory / "app.token")
    worker.ask(f"chdir cd {directory}", "changed")
    # Node.js reads its files at most every 100 ms.
    time.sleep(0.5)
    assert "certificate" in worker.ask(f"acquire a {name} exclusive try", "error").text


@with_chdir
@pytest.mark.parametrize(
    ("setting", "old", "new"),
    [
        (["TLS_CA"], ["other/ca.crt"], ["certs/ca.crt"]),
        (["TLS_CERT", "TLS_KEY"], ["certs/ops.crt", "certs/ops.key"], ["certs/app.crt", "certs/app.key"]),
        (["TOKEN_FILE"], ["unknown.token"], ["app.token"]),
    ],
    ids=["ca", "certificate", "token"],
)
def test_rotation_is_seen_from_a_new_working_directory(cluster, start, name, directory, setting, old, new):
    def install(sources):
        for variable, source in zip(setting, sources, strict=True):
            link(directory / variable, cluster.directory / source)

    install(old)
    paths = {variable: f"{directory.name}/{variable}" for variable in setting}
    worker = start(**({"TOKEN_FILE": None} if "TLS_CERT" in setting else {}) | paths)
    worker.ask("chdir cd /", "changed")
    install(new)
    time.sleep(2)
    worker.acquire("a", name)
    assert cluster.holders(name)[0]["principal"].endswith(":app")


@libraries
def test_closed_client_leaves_nothing_behind(cluster, start, name):
    def count(kind):
        return len(os.listdir(f"/proc/{worker.process.pid}/{kind}"))

    worker = start()
    # Runtimes start some threads and open some descriptors on first use.
    worker.ask(f"churn first {name} 5", "churned")
    descriptors = count("fd")
    threads = count("task")
    worker.ask(f"churn rest {name} 50", "churned", timeout=120)
    wait_until(lambda: count("fd") < descriptors + 10, "descriptors remain", 3)
    wait_until(lambda: count("task") < threads + 10, "threads remain", 3)
    assert not cluster.holders(name)
    assert name not in worker.log.read_text(), "closing a client is no reason for a warning about its locks"
