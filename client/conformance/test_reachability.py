"""A healthy holder keeps its locks, and its calls succeed, as long as it or its proxy can reach any member."""

import contextlib
import re
import subprocess
import time

import pytest

from application import TTL, undisturbed
from cluster import BALANCER_NAME, DOCS, FOLLOWERS, LEADER, NODES, PROXIES, Cluster, wait_until
from driver import NATIVE
from firewall import CLIENT_GID, HOSTS, hide, private_network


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
    page = (DOCS / "ops/deploy.md").read_text()
    config = re.search(r"(?s)```haproxy\n(.*?)```", page)[1]
    # The nodes use the same port on this host's other addresses.
    config = config.replace("bind :", "bind 127.0.0.1:").replace("/etc/lockstep", "certs")
    (cluster.directory / "haproxy.cfg").write_text(config)
    with subprocess.Popen(["haproxy", "-db", "-n", "500", "-f", "haproxy.cfg"], cwd=cluster.directory) as process:
        yield
        process.kill()


@contextlib.contextmanager
def undisturbed_through(cluster, name, endpoints, hidden=()):
    """Like `undisturbed`, with these endpoints for all clients of the nodes. Yields the processes of those clients."""
    with cluster.killed(*PROXIES):
        cluster.proxy_endpoints = endpoints
        hide(*hidden)
    with undisturbed(cluster, name, nodes=endpoints) as workers:
        native = [worker.process for worker in workers if worker.language in NATIVE]
        yield native + [cluster.processes[proxy] for proxy in PROXIES]


def test_all_languages_survive_a_cut_from_the_leader(cluster, name):
    with undisturbed_through(cluster, name, [LEADER]) as clients:
        assert cluster.leader(f"{name}/members") == LEADER
        assert all(LEADER in cluster.connected_nodes(client) for client in clients)
        hide(LEADER)
        wait_until(lambda: cluster.forwarded_clients(LEADER) > len(NATIVE), "the clients are not forwarded")


def test_all_languages_need_only_one_node(cluster, name):
    reachable, other = FOLLOWERS
    with undisturbed_through(cluster, name, [reachable], hidden=[LEADER, other]):
        assert cluster.forwarded_clients(LEADER) > len(NATIVE)
        cluster.restart(reachable)
        time.sleep(TTL / 2)
        cluster.transfer_leadership(reachable)
        with cluster.killed(reachable):
            time.sleep(1)


def test_all_languages_need_only_a_load_balancer(cluster, haproxy, name):
    with undisturbed_through(cluster, name, ["balancer"], hidden=NODES):
        for node in NODES:
            cluster.restart(node)
        # The node that restarted first has taken over clients from the others.
        cluster.transfer_leadership(NODES[0])
        with cluster.killed(NODES[0]):
            time.sleep(TTL + 2)


def test_all_languages_survive_a_rolling_restart(cluster, name):
    with undisturbed_through(cluster, name, NODES):
        for node in NODES:
            cluster.restart(node)
