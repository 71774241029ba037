"""A healthy holder keeps its locks, and its calls succeed, as long as it or its proxy can reach any member."""

import contextlib
import re
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cluster import BALANCER_NAME, FOLLOWERS, LEADER, NODES, PROXIES, Cluster, wait_until
from driver import LANGUAGES, NATIVE, Workers
from firewall import CLIENT_GID, HOSTS, hide, private_network
from pool import Pool

# The libraries' default.
TTL = 10


@pytest.fixture
def cluster(tmp_path):
    addresses = {"balancer": f"{BALANCER_NAME}:7400"}
    for node, host in HOSTS.items():
        addresses |= {node: f"{host}:7400", f"{node}-peer": f"{host}:7401", f"{node}-http": f"{host}:7402"}
    with private_network(), contextlib.closing(Cluster(tmp_path, addresses, CLIENT_GID)) as cluster:
        cluster.create()
        cluster.await_health()
        cluster.transfer_leadership(LEADER)
        yield cluster


@pytest.fixture
def haproxy(cluster):
    page = (Path(__file__).parents[2] / "docs/ops/deploy.md").read_text()
    config = re.search(r"(?s)```haproxy\n(.*?)```", page)[1]
    # The nodes use the same port on this host's other addresses.
    config = config.replace("bind :", "bind 127.0.0.1:").replace("/etc/lockstep", "certs")
    (cluster.directory / "haproxy.cfg").write_text(config)
    with subprocess.Popen(["haproxy", "-db", "-n", "500", "-f", "haproxy.cfg"], cwd=cluster.directory) as process:
        yield
        process.kill()


class Application:
    """Holds a lock and a lease, and keeps taking another lock, which it watches."""

    def __init__(self, worker, name):
        self.worker = worker
        self.name = f"{name}-{worker.language}"
        self.holds = {
            "lock": worker.acquire("lock", f"{self.name}/lock"),
            "lease": worker.acquire("lease", f"{self.name}/lease", f"lease:{TTL * 1000}"),
        }
        self.grants = []
        worker.ask(f"watch watch {self.name}", "reset")

    def run(self, cluster, faults_ended):
        while not faults_ended.wait(0.3):
            self.worker.ask(f"renew lease {TTL * 1000}", "renewed")
            turn = f"turn{len(self.grants)}"
            self.grants.append(self.worker.acquire(turn, self.name))
            self.worker.release(turn)
            for id, fence in self.holds.items():
                self.worker.expect_held(id, fence)
        for id, fence in self.holds.items():
            assert [int(holder["fence"]) for holder in cluster.holders(f"{self.name}/{id}")] == [fence]
        for fence in self.grants:
            assert self.worker.expect("watch", "held").text == f"{self.name} {fence}:0:"
            assert self.worker.expect("watch", "ended").text == f"{self.name} released"


@contextlib.contextmanager
def undisturbed(cluster, name, endpoints, hidden=()):
    """Runs an application in each language, which the block's faults must not disturb. Yields the nodes' clients."""
    with cluster.killed(*PROXIES):
        cluster.proxy_endpoints = endpoints
        hide(*hidden)
    pool = Pool(cluster, name)
    faults_ended = threading.Event()
    with Workers(cluster, None, ttl=TTL, nodes=endpoints) as start, ThreadPoolExecutor(len(LANGUAGES)) as executor:
        workers = [start(language) for language in LANGUAGES]
        members = [pool.join(worker, len(workers)) for worker in workers]
        shares = dict.fromkeys(members, 1)
        before = pool.settle(shares), pool.runs()
        try:
            runs = [executor.submit(Application(worker, name).run, cluster, faults_ended) for worker in workers]
            native = [worker.process for worker in workers if worker.language in NATIVE]
            yield native + [cluster.processes[proxy] for proxy in PROXIES]
            # Long enough for a session to expire, and then for a worker to give up a silent watch.
            time.sleep(2.5 * TTL)
        finally:
            faults_ended.set()
        for run in runs:
            run.result()
        assert (pool.settle(shares), pool.runs()) == before, "work has moved"
        for member in members[:-1]:
            member.leave()
        pool.settle({members[-1]: len(workers)})


def test_all_languages_survive_a_cut_from_the_leader(cluster, name):
    with undisturbed(cluster, name, [LEADER]) as clients:
        assert cluster.leader(f"{name}/members") == LEADER
        assert all(LEADER in cluster.connected_nodes(client) for client in clients)
        hide(LEADER)
        wait_until(lambda: cluster.forwarded_clients(LEADER) > len(NATIVE), "the clients are not forwarded")


def test_all_languages_need_only_one_node(cluster, name):
    reachable, other = FOLLOWERS
    with undisturbed(cluster, name, [reachable], hidden=[LEADER, other]):
        assert cluster.forwarded_clients(LEADER) > len(NATIVE)
        cluster.restart(reachable)
        time.sleep(TTL / 2)
        cluster.transfer_leadership(reachable)
        with cluster.killed(reachable):
            time.sleep(1)


def test_all_languages_need_only_a_load_balancer(cluster, haproxy, name):
    with undisturbed(cluster, name, ["balancer"], hidden=NODES):
        for node in NODES:
            cluster.restart(node)
        # The node that restarted first has taken over clients from the others.
        cluster.transfer_leadership(NODES[0])
        with cluster.killed(NODES[0]):
            time.sleep(TTL + 2)


def test_all_languages_survive_a_rolling_restart(cluster, name):
    with undisturbed(cluster, name, NODES):
        for node in NODES:
            cluster.restart(node)
