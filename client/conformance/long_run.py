"""Five TLS nodes and all five libraries go through one random fault after another. Run it with `.ci/long-run`.

No holder may lose a lock, no call may fail, and the resource usage of every process must level off.
"""

import collections
import contextlib
import json
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import PROXIES, Cluster, wait_until
from driver import LANGUAGES, Workers
from firewall import CLIENT_GID, dropping, private_network
from pool import Member, Pool
from usage import Usage

MINUTES = float(os.environ["LOCKSTEP_LONG_RUN_MINUTES"])
SEED = int(os.environ.get("LOCKSTEP_LONG_RUN_SEED", time.time()))
HOSTS = {f"node{number}": f"10.0.0.{number}" for number in range(1, 6)}
NODES = tuple(HOSTS)
# A restart would hide a leak, so these servers never restart.
SURVIVORS = ("node1", "node2", "proxy1")
# The libraries' default.
TTL = 10
LEASE_MS = 30_000
PARTITIONS_PER_WORKER = 8
BACKUP_INTERVAL = 30
BACKUPS_KEPT = 3


@pytest.fixture
def cluster(tmp_path):
    addresses = {}
    for node, host in HOSTS.items():
        addresses |= {node: f"{host}:7400", f"{node}-peer": f"{host}:7401", f"{node}-http": f"{host}:7402"}
    backups = tmp_path / "backups"
    backups.mkdir()
    with private_network(HOSTS), contextlib.closing(Cluster(tmp_path, addresses, CLIENT_GID, NODES)) as cluster:
        cluster.create(
            settings=f'backup = {{ url = "{backups}/", interval = "{BACKUP_INTERVAL}s", keep = {BACKUPS_KEPT} }}'
        )
        cluster.await_health()
        yield cluster


class Application:
    """Holds a lock and a lease for the whole run. Keeps taking a contended lock, and new names that it watches."""

    def __init__(self, worker):
        worker.transcript = collections.deque(maxlen=200)
        self.worker = worker
        self.path = f"/ls/{worker.language}"
        self.holds = {
            "lock": worker.acquire("lock", f"{self.path}/lock"),
            "lease": worker.acquire("lease", f"{self.path}/lease", f"lease:{LEASE_MS}"),
        }
        self.rounds = 0
        self.watched_fence = 0
        worker.ask(f"watch-prefix watch {self.path}/orders", "reset")

    def run(self, resource, stop):
        while not stop.wait(0.5):
            self.rounds += 1
            self.worker.ask(f"renew lease {LEASE_MS}", "renewed")
            self.take_order()
            # Large values fill the nodes' log caches and watch histories within the first half hour.
            for letter in "ab":
                self.worker.ask(f"set-value lock {letter * 1000}", "value-set")
            # The wait includes the other four workers' recovery from a fault.
            turn = self.worker.ask("acquire turn /ls/shared/turn exclusive forever", "acquired", timeout=60)
            resource.write(int(turn.text))
            self.worker.release("turn")
            for id, fence in self.holds.items():
                self.worker.expect_held(id, fence)
            self.read_watch()
        fence = self.take_order()
        wait_until(lambda: self.read_watch() == fence, f"the watch of {self.path} is behind", 60)

    def take_order(self):
        mode = f"lease:{LEASE_MS}" if self.rounds % 2 else "exclusive"
        fence = self.worker.acquire("order", f"{self.path}/orders/{time.monotonic_ns()}", mode)
        self.worker.release("order")
        return fence

    def read_watch(self):
        """Returns the fence of the last grant that the watch has reported."""
        for kind, text in self.worker.take_all("watch"):
            assert kind != "error", f"the watch of {self.path} failed: {text}"
            if kind == "held":
                self.watched_fence = int(text.split()[1].split(":")[0])
        return self.watched_fence


class Resource:
    """Checks that the holders of one lock write in the order of their fences."""

    def __init__(self):
        self.fence = 0

    def write(self, fence):
        assert fence > self.fence, f"fence {fence} follows {self.fence}"
        self.fence = fence


def start_elections(workers):
    """Makes each worker the leader of one election, and a standby in the others. Returns all candidates."""
    candidates = []
    for leader in workers:
        id = f"election-{leader.language}"
        first = Member(leader, id)
        first.send("lead", f"/ls/shared/{id}", "prompt")
        wait_until(lambda first=first: first.running, f"{id} has no leader")
        standbys = [Member(worker, id) for worker in workers if worker is not leader]
        for standby in standbys:
            standby.send("lead", f"/ls/shared/{id}", "prompt")
        candidates += [first, *standbys]
    return candidates


@contextlib.contextmanager
def restarted(cluster, node):
    cluster.restart(node)
    yield


def faults_of(cluster, server):
    """Returns the faults that a server can have, by name. Each lasts for a `with` block."""
    host, port = cluster.addresses[server].split(":")
    from_clients = f"ct mark 1 ct original ip daddr {host} meta l4proto tcp ct original proto-dst {port}"
    faults = {"freeze": cluster.frozen(server), "cut from clients": dropping(from_clients)}
    if server not in SURVIVORS:
        faults["kill"] = cluster.killed(server)
    if server in NODES:
        faults["cut of accepted connections"] = dropping(f"ct original ip daddr {host}")
        faults["10% packet loss"] = dropping(f"ct original ip daddr {host} numgen random mod 10 0")
    if server in NODES and server not in SURVIVORS:
        faults["graceful restart"] = restarted(cluster, server)
    return faults


def inject_fault(cluster, rng):
    """Returns when the cluster has recovered."""
    server = rng.choice(NODES + PROXIES)
    name, fault = rng.choice(list(faults_of(cluster, server).items()))
    leader = server if server in NODES and rng.random() < 0.5 else rng.choice(NODES)
    seconds = rng.uniform(1, 2.5 * TTL)
    cluster.transfer_leadership(leader)
    print(f"{time.strftime('%F %T')} {server}: {name} for {seconds:.0f} s, while {leader} leads", flush=True)
    with fault:
        time.sleep(seconds)
    cluster.await_health()
    # Until every session has been renewed, another fault would not be a single one.
    time.sleep(TTL / 2)


def check_backups(cluster):
    def newest_age():
        # A backup can be pruned during the listing.
        with contextlib.suppress(FileNotFoundError):
            return time.time() - max(path.stat().st_mtime for path in backups())
        return float("inf")

    def backups():
        return list((cluster.directory / "backups").rglob("*.backup"))

    wait_until(lambda: len(backups()) == BACKUPS_KEPT, f"there are not {BACKUPS_KEPT} backups", 120)
    wait_until(lambda: newest_age() < BACKUP_INTERVAL, "the backups have stopped", 120)


@pytest.mark.timeout(MINUTES * 60 + 900)
def test_all_languages_outlast_random_faults(cluster):
    print(f"\nLOCKSTEP_LONG_RUN_SEED={SEED}; the logs and usage.csv are in {cluster.directory}")
    rng = random.Random(SEED)
    stop = threading.Event()
    usage = Usage(cluster.directory / "usage.csv")
    with Workers(cluster, None, ttl=TTL, nodes=NODES) as start, ThreadPoolExecutor(len(LANGUAGES)) as threads:
        workers = [start(language) for language in LANGUAGES]
        pool = Pool(cluster, "/ls/shared/pool")
        members = [pool.join(worker, PARTITIONS_PER_WORKER * len(workers)) for worker in workers]
        shares = dict.fromkeys(members, PARTITIONS_PER_WORKER)
        slots = pool.settle(shares)
        work = {member: member.running for member in members + start_elections(workers)}
        applications = [Application(worker) for worker in workers]
        resource = Resource()
        runs = [threads.submit(application.run, resource, stop) for application in applications]
        deadline = time.monotonic() + MINUTES * 60
        try:
            while time.monotonic() < deadline and not any(run.done() for run in runs):
                inject_fault(cluster, rng)
                for member, running in work.items():
                    assert member.running == running, f"{member.worker.language}: the work of {member.id} has moved"
                for server in SURVIVORS:
                    usage.sample_process(server, cluster.processes[server])
                for worker in workers:
                    usage.sample_process(f"{worker.language} client", worker.process)
                for directory in (*NODES, "backups"):
                    usage.sample_directory(cluster.directory / directory)
        finally:
            stop.set()
        for run in runs:
            run.result()
        assert pool.settle(shares) == slots, "partitions have moved"
        for application in applications:
            for id, fence in application.holds.items():
                assert [int(holder["fence"]) for holder in cluster.holders(f"{application.path}/{id}")] == [fence]
    print("rounds:", json.dumps({application.path: application.rounds for application in applications}))
    check_backups(cluster)
    usage.check()
