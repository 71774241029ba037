"""A secured cluster of three nodes, with three proxies behind HAProxy."""

import contextlib
import json
import os
import socket
import ssl
import subprocess
import time
import urllib.request

import balancers
import grpc
from lockstep_pb2_grpc import LockServiceStub

import lockstep

BINARY = os.environ["LOCKSTEP_BINARY"]
# Outgoing connections use 127.0.0.1, so they cannot take the port of a process that is restarting.
HOST = "127.0.0.34"
IDS = (1, 2, 3)


def wait_until(condition, timeout=30):
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out after {timeout} s"
        time.sleep(0.05)
    return result


def free_addresses(count):
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server((HOST, 0))) for _ in range(count)]
        return [f"{HOST}:{listener.getsockname()[1]}" for listener in listeners]


def tls_flags(name):
    return f"--tls-ca certs/ca.crt --tls-cert certs/{name}.crt --tls-key certs/{name}.key"


class Deployment:
    def __init__(self, directory):
        self.directory = directory
        self.ca, self.token_file = directory / "certs/ca.crt", directory / "shop.token"
        self.balancer, *addresses = free_addresses(10)
        self.nodes, self._peers, self.proxies = (dict(zip(IDS, addresses[i::3])) for i in range(3))
        self.endpoints = ",".join(self.nodes.values())
        self.processes = {}
        self.admin = None

    def start(self):
        self._run("cert ca test")
        for client in ("ops", "shop"):
            self._run(f"cert client {client}")
        self._run(f"cert proxy proxy --host {HOST},localhost,locks.example.com")
        members = ", ".join(
            f'{{ name = "db{i}", client = "{self.nodes[i]}", peer = "{self._peers[i]}" }}' for i in IDS
        )
        for i in IDS:
            self._run(f"cert node db{i} --host {HOST}")
            (self.directory / f"node{i}.toml").write_text(f"""
                data = "data{i}"
                name = "db{i}"
                admins = ["cert:ops"]
                tls = {{ ca = "certs/ca.crt", cert = "certs/db{i}.crt", key = "certs/db{i}.key" }}
                cluster = {{ members = [{members}], cells = 2, shards = 1, segment_mib = 4 }}
            """)
            self.start_node(i)
        self._run(f"init --ignore-peers --timeout 1m --endpoints {self.endpoints} {tls_flags('ops')}")
        (self.directory / "policy.toml").write_text(f"""
            principals."cert:shop" = {{}}
            principals."token:shop".tokens = ["{self._run("token create shop.token")}"]
            principals."token:mail".tokens = ["{self._run("token create mail.token")}"]
            namespaces.shop.lock = ["cert:shop", "token:shop"]
            namespaces.mail.lock = ["token:mail"]
        """)
        self.token = self.token_file.read_text().strip()
        self.mail_token = (self.directory / "mail.token").read_text().strip()
        self._run(f"policy apply policy.toml --timeout 1m --endpoints {self.endpoints} {tls_flags('ops')}")
        ops = lockstep.Tls(self.ca, self.directory / "certs/ops.crt", self.directory / "certs/ops.key")
        self.admin = lockstep.Client(self.endpoints, tls=ops, trust_env=False)
        for i in IDS:
            self.start_proxy(i)
        self.start_balancer("haproxy", self.balancer)

    def _run(self, arguments):
        return subprocess.check_output([BINARY, *arguments.split()], cwd=self.directory, text=True).strip()

    def _spawn(self, name, command, directory="."):
        with open(self.directory / f"{name}.log", "a") as log:
            self.processes[name] = subprocess.Popen(
                command, cwd=self.directory / directory, stdout=log, stderr=log
            )

    def start_node(self, i):
        self._spawn(f"node{i}", [BINARY, "serve", "--config", f"node{i}.toml"])

    def start_proxy(self, i, *options):
        self.start_proxy_at(f"proxy{i}", self.proxies[i], *options)

    def start_proxy_at(self, name: str, address: str, *options: str) -> None:
        arguments = f"proxy --listen {address} --endpoints {self.endpoints} {tls_flags('proxy')}"
        self._spawn(name, [BINARY, *arguments.split(), *options])
        wait_until(lambda: self._is_ready(address))

    def _is_ready(self, address):
        context = ssl.create_default_context(cafile=self.ca)
        with (
            contextlib.suppress(OSError),
            urllib.request.urlopen(f"https://{address}/readyz", None, 5, context=context),
        ):
            return True

    def start_balancer(self, program, address, proxies=None):
        """Starts a load balancer. Returns the name of its process."""
        name = program if address == self.balancer else f"{program}-{address}"
        directory, certs = self.directory / name, self.directory / "certs"
        directory.mkdir()
        (directory / "ca.crt").write_text(self.ca.read_text())
        (directory / "balancer.pem").write_text(
            (certs / "proxy.crt").read_text() + (certs / "proxy.key").read_text()
        )
        command = balancers.PROGRAMS[program](directory, address, proxies or self.proxies)
        self._spawn(name, [*balancers.DEFAULT_FILE_LIMIT, *command], name)
        wait_until(lambda: self._is_ready(address))
        return name

    def kill(self, name):
        self.processes[name].kill()
        self.processes[name].wait()

    def leaders(self):
        """Waits until all nodes have caught up, and returns the ids of those that lead a cell."""
        options = f"--endpoints {self.endpoints} {tls_flags('ops')}"
        health = [BINARY, "health", *options.split()]
        wait_until(lambda: subprocess.run(health, cwd=self.directory, capture_output=True).returncode == 0)
        return [cell["leader"] for cell in json.loads(self._run(f"status --json {options}"))["cells"]]

    @contextlib.contextmanager
    def stub(self, address=None, token=None):
        """Connects to a load balancer with a token."""
        tls = grpc.ssl_channel_credentials(self.ca.read_bytes())
        bearer = grpc.access_token_call_credentials(token or self.token)
        credentials = grpc.composite_channel_credentials(tls, bearer)
        # Channels to one address would otherwise share a connection.
        options = [("grpc.use_local_subchannel_pool", 1)]
        with grpc.secure_channel(address or self.balancer, credentials, options) as channel:
            yield LockServiceStub(channel)

    def close(self):
        if self.admin:
            self.admin.close()
        for name in self.processes:
            self.kill(name)
