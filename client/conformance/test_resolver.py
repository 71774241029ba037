"""An outage of DNS costs no lock while the servers keep their addresses."""

import contextlib
import socketserver
import struct
import threading
import time

import pytest

from application import TTL, undisturbed
from cluster import HOST, NODES, PROXIES, Cluster, host_name, wait_until
from driver import LANGUAGES, NATIVE, only
from firewall import private_network

SERVER_FAILURE = 2
NO_SUCH_NAME = 3
TYPE_A = 1
# The JVM caches a name for this long.
JAVA_CACHE_SECONDS = 30
# A client looks up the servers that it has not used in the background, soon after its first call.
FIRST_LOOKUP_SECONDS = 2


class Query(socketserver.BaseRequestHandler):
    """Resolves every name to `HOST`, unless the server has a fault. RFC 1035, section 4.1, has the format."""

    def handle(self):
        query, connection = self.request
        if self.server.fault == "silent":
            return
        question = query[12 : query.index(0, 12) + 5]
        code = {None: 0, "failing": SERVER_FAILURE, "empty": NO_SUCH_NAME}[self.server.fault]
        answers = []
        if code == 0 and int.from_bytes(question[-4:-2]) == TYPE_A:
            answers.append(struct.pack(">HHHIH4B", 0xC00C, TYPE_A, 1, 0, 4, *map(int, HOST.split("."))))
            self.server.resolved.add(question[1 : 1 + question[0]].decode())
        header = query[:2] + struct.pack(">5H", 0x8180 | code, 1, len(answers), 0, 0)
        connection.sendto(b"".join([header, question, *answers]), self.client_address)


@pytest.fixture
def dns():
    with private_network({}), socketserver.UDPServer(("127.0.0.1", 53), Query) as server:
        server.fault = None
        # The first label of each name that it has resolved.
        server.resolved = set()
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def cells():
    return 2


@pytest.fixture
def dns_files(tmp_path):
    """The files that make a process use `dns`."""
    configuration = tmp_path / "resolv.conf"
    configuration.write_text("nameserver 127.0.0.1\n")
    return {"/etc/resolv.conf": configuration}


@pytest.fixture
def cluster(dns, tmp_path, cells):
    """Its nodes advertise host names. The servers read these from a hosts file, and only the workers use DNS."""
    hosts = tmp_path / "server-hosts"
    hosts.write_text(f"{HOST} {' '.join(map(host_name, NODES))}\n")
    addresses = {node: f"{host_name(node)}:{7400 + number}" for number, node in enumerate(NODES)}
    with contextlib.closing(Cluster(tmp_path, addresses, files={"/etc/hosts": hosts}, cells=cells)) as cluster:
        cluster.create()
        cluster.await_health()
        yield cluster


@pytest.mark.parametrize("fault", ["failing", "empty", "silent"])
@pytest.mark.parametrize("language", LANGUAGES)
def test_servers_restart_during_an_outage_of_dns(dns, dns_files, cluster, name, language, fault):
    proxies = ",".join(cluster.addresses[proxy].replace(HOST, host_name(proxy)) for proxy in PROXIES)
    settings = {"files": dns_files, "PROXY": proxies, "nodes": NODES[:1]}
    servers = NODES if language in NATIVE else PROXIES
    with undisturbed(cluster, name, [language], **settings):
        wait_until(lambda: dns.resolved.issuperset(servers), "a server has not been looked up", FIRST_LOOKUP_SECONDS)
        dns.fault = fault
        time.sleep(JAVA_CACHE_SECONDS if language == "java" else 0)
        # Each outage outlasts the TTL, so the client needs a server to which it has never connected.
        for server in servers:
            with cluster.killed(server):
                time.sleep(TTL)
            cluster.await_health()


# With more cells, a proxy would look up the other nodes anyway, to connect to their leaders.
@pytest.mark.parametrize("cells", [1])
@only("go")
def test_proxy_fails_over_during_an_outage_of_dns(dns, dns_files, cluster, start, name):
    cluster.transfer_leadership(NODES[0])
    with cluster.killed(PROXIES[0]):
        cluster.proxy_endpoints = NODES[:1]
        cluster.proxy_files = dns_files
    worker = start(ttl=TTL, proxies=PROXIES[:1])
    fence = worker.acquire("a", name)
    time.sleep(FIRST_LOOKUP_SECONDS)
    dns.fault = "failing"
    with cluster.killed(NODES[0]):
        time.sleep(TTL + 2)
        worker.expect_held("a", fence)
