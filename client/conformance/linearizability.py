"""Porcupine checks the histories of clients while a cluster goes through faults. Run it with `.ci/linearizability`."""

import collections
import contextlib
import json
import os
import random
import shutil
import subprocess
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import NODES, PROXIES, Cluster, wait_until
from firewall import CLIENT_GID, HOSTS, dropping, private_network
from history import LOCKS, NAMESPACE, Client

SEED = int(os.environ["LOCKSTEP_LINEARIZABILITY_SEED"])
CLIENTS = 8
FAULTS = ("kill", "freeze", "cut")
# A node's outgoing connection does not have the node's address as its source, so the firewall marks it by group.
NODE_GIDS = {node: CLIENT_GID + number for number, node in enumerate(NODES, 1)}


class FaultyCluster(Cluster):
    """Has two cells, and `cell` is the one that owns the clients' namespace."""

    cell = zlib.crc32(NAMESPACE.encode()) % 2

    def _spawn(self, name, arguments, **options):
        super()._spawn(name, arguments, **{"group": NODE_GIDS.get(name)} | options)

    def fault(self, kind, server):
        return {"kill": self.killed, "freeze": self.frozen, "cut": self.cut}[kind](server)

    @contextlib.contextmanager
    def cut(self, server):
        """Cuts a proxy from its clients, or a node from its peers. Proxies still reach the node, and can be misled."""
        host, port = self.addresses[server].split(":")
        if server in PROXIES:
            # Requests arrive, and their replies do not.
            with dropping(f"ip saddr {host} tcp sport {port}"):
                yield
        else:
            with dropping(f"ct mark {NODE_GIDS[server]}"), dropping(f"ct mark != 1 ct original ip daddr {host}"):
                yield

    def current_leader(self):
        self.await_health()
        return f"node{json.loads(self.operate('status --json'))['cells'][self.cell]['leader']}"


@pytest.fixture
def cluster(tmp_path):
    addresses = {}
    for node, host in HOSTS.items():
        addresses |= {node: f"{host}:7400", f"{node}-peer": f"{host}:7401", f"{node}-http": f"{host}:7402"}
    with private_network(), contextlib.closing(FaultyCluster(tmp_path, addresses, CLIENT_GID)) as cluster:
        for gid in NODE_GIDS.values():
            rule = f"meta skgid {gid} ct state new ct mark set {gid}"
            subprocess.run(["nft", f"add rule ip faults output {rule}"], check=True)
        cluster.create()
        cluster.await_health()
        yield cluster


@contextlib.contextmanager
def recording(cluster, seed, rejections):
    """Yields clients that run for a block. Then adds the checker's report of each rejected lock to `rejections`."""
    last_seen = {}
    clients = [Client(number, cluster, seed, last_seen) for number in range(CLIENTS)]
    stop = threading.Event()
    with ThreadPoolExecutor(CLIENTS) as threads:
        runs = [threads.submit(client.run, stop) for client in clients]
        try:
            time.sleep(2)
            yield clients
            time.sleep(2)
        finally:
            stop.set()
            threads.shutdown()
            for name in LOCKS:
                history = sorted((op for client in clients for op in client.history[name]), key=lambda op: op["end"])
                path = history_path(cluster, name)
                path.write_text(json.dumps(history))
                # Also after an error, because a violation may be its cause.
                if (report := check(path))["Verdict"] != "Ok":
                    print(f"{path.with_suffix('.html')}: {report}")
                    rejections.append(report)
            for run in runs:
                run.result()


def history_path(cluster, name):
    return cluster.directory / f"history-{name.split('/')[-1]}.json"


def check(path):
    return json.loads(subprocess.run([os.environ["LOCKSTEP_CHECKER"], path], stdout=subprocess.PIPE).stdout)


def inject_fault(cluster, clients, rng, kind, target):
    """Returns whether the fault had an effect: it replaced the leader, or it made the clients' attempts fail."""
    leader = cluster.current_leader()
    failed_before = sum(client.failed_attempts for client in clients)
    if target == "all nodes":
        fault = cluster.killed(*NODES)
    else:
        fault = cluster.fault(kind, leader if target == "leader" else rng.choice(PROXIES))
    with fault:
        time.sleep(rng.uniform(2, 4))
    if target == "leader":
        return cluster.current_leader() != leader
    return sum(client.failed_attempts for client in clients) > failed_before


def move_namespace(cluster, clients, rng, kind):
    """Moves the namespace while a node has a fault, and the clients keep using their sessions."""
    for client in clients:
        client.may_lease = False
    wait_until(lambda: not any(client.is_leasing for client in clients), "the leases are not released", 40)
    # A move forgets the ended keys, so a delayed repeat could acquire a lease again. The restarts discard such repeats.
    for proxy in PROXIES:
        cluster.restart(proxy)
    cluster.await_health()
    cluster.cell = 1 - cluster.cell
    command = f"namespace move {NAMESPACE} --to-cell {cluster.cell}"
    with cluster.fault(kind, rng.choice(NODES)):
        wait_until(lambda: cluster.operate(command, check=False) is not None, "the namespace has not moved", 40)
    for client in clients:
        client.may_lease = True


def check_corruptions(path):
    """Delays operations of a legal history until after its end, where the state no longer explains their replies."""
    history = json.loads(path.read_text())
    grants = [op for op in history if op["kind"].startswith("try") and op["result"] == "granted"]
    releases = [op for op in history if op["kind"].startswith("release")]
    grant = next(op for op in grants if not op["shared"])
    release = next(op for op in releases if op["client"] == grant["client"] and op["token"] == grant["token"])
    corruptions = {
        "two-holders": [release],
        "falling-fence": [grant, release],
        "stale-get": [next(op for op in history if op.get("holders"))],
        "stale-check": [next(op for op in history if op["result"] == "current")],
        "stale-floor": [next(op for op in history if op.get("fenceFloor"))],
        "refused-free-lock": [next(op for op in history if op["result"] == "busy")],
        "renewed-after-release": [next(op for op in history if op["kind"] == "renew-lease")],
    }
    length = history[-1]["end"] - min(op["start"] for op in history) + 1
    for name, ops in corruptions.items():
        # Without the other reads and tries, only the rule under attack can reject the history.
        others = [op for op in grants + releases if op not in ops]
        corrupted = path.with_name(f"corrupted-{name}.json")
        for delay, expected in ((0, "Ok"), (length, "Illegal")):
            delayed = [op | {"start": op["start"] + delay, "end": op["end"] + delay} for op in ops]
            corrupted.write_text(json.dumps(others + delayed))
            assert check(corrupted)["Verdict"] == expected, corrupted


@pytest.mark.parametrize("seed", range(SEED, SEED + 3))
def test_history_is_linearizable(cluster, seed):
    rng = random.Random(seed)
    faults = [(kind, target) for kind in FAULTS for target in ("leader", "proxy")] + [("kill", "all nodes")]
    # One of two attempts may have no effect, for example if the old leader wins again.
    schedule = 2 * faults + [(kind, "move") for kind in rng.sample(FAULTS, 2)]
    rng.shuffle(schedule)
    hits = set()
    rejections = []
    with recording(cluster, seed, rejections) as clients:
        for kind, target in schedule:
            print(f"{time.monotonic_ns()}: {kind}, {target}")
            if target == "move":
                move_namespace(cluster, clients, rng, kind)
            elif inject_fault(cluster, clients, rng, kind, target):
                hits.add((kind, target))
            time.sleep(1)
    assert not rejections, "Porcupine has rejected a history, or timed out"

    paths = [history_path(cluster, name) for name in LOCKS]
    operations = [op for path in paths for op in json.loads(path.read_text())]
    results = collections.Counter(f"{op['kind']} {op['result']}" for op in operations)
    unknown_writes = sum(client.unknown_writes for client in clients)
    print(f"{results.total()} operations, {unknown_writes} unknown outcomes resolved: {dict(results)}")
    assert hits == set(faults), "a fault had no effect"
    assert unknown_writes >= 5, "too few acquires and releases had an unknown outcome"
    assert results["try moved"] > 0, "no client has noticed a move"
    for result in ("try granted", "try busy", "try-lease granted", "release not held", "get ok", "check current"):
        assert results[result] >= 50, f"too few results are '{result}'"
    check_corruptions(paths[0])


def test_rollback_of_all_nodes_is_rejected(cluster):
    rejections = []
    print("The following rejections are expected.")
    with recording(cluster, SEED, rejections):
        with cluster.killed(*NODES):
            for node in NODES:
                shutil.copytree(cluster.directory / node, cluster.directory / f"{node}-copy")
        cluster.await_health()
        restarted_at = time.monotonic_ns()
        time.sleep(3)
        with cluster.killed(*NODES):
            for node in NODES:
                shutil.rmtree(cluster.directory / node)
                (cluster.directory / f"{node}-copy").rename(cluster.directory / node)
        time.sleep(3)
    assert rejections, "Porcupine has missed the rollback"
    for report in rejections:
        assert report["Verdict"] == "Illegal"
        assert report["Unexplained"]["End"] > restarted_at, "the history was illegal before the sabotage"
