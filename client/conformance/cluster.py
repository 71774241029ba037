"""A secured cluster with two proxies and by default three nodes, its faults, and an operator's view of it."""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path

BINARY = os.environ["LOCKSTEP_BINARY"]
DOCS = Path(__file__).parents[2] / "docs"
# Neither outgoing connections nor a parallel test's cluster can take the port of a server that is restarting.
HOST = f"127.0.0.{2 + os.getpid() % 250}"
NODES = ("node1", "node2", "node3")
# The roles in both cells at the start of each case.
LEADER, FOLLOWERS = NODES[0], NODES[1:]
# Machines that a procedure can add to a cluster.
SPARES = ("spare1", "spare2", "spare3")
PROXIES = ("proxy1", "proxy2")
PROXY_NAME = "locks.test"
BALANCER_NAME = "localhost"
# The epoch is a fence's top 16 bits. This one puts fences above 2^62, where a double loses the low 10 bits.
EPOCH = 20_000
OWNER = "blocker-812"


def wait_until(condition, failure, timeout=20):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        assert time.monotonic() < deadline, f"{failure} after {timeout} s"
        time.sleep(0.2)
    return result


@contextlib.contextmanager
def paused(*processes):
    try:
        for process in processes:
            process.send_signal(signal.SIGSTOP)
            os.waitpid(process.pid, os.WUNTRACED)
        yield
    finally:
        for process in processes:
            process.send_signal(signal.SIGCONT)


def host_name(server):
    return f"{server}.test"


def clean_environment():
    return {key: value for key, value in os.environ.items() if not key.startswith("LOCKSTEP_")}


def with_files(files, command):
    """Wraps a command so that it sees other files. `files` maps each path, such as /etc/hosts, to its replacement."""
    if not files:
        return command
    mounts = "".join(f"mount --bind {shlex.quote(str(source))} {target} && " for target, source in files.items())
    return ["unshare", "--map-root-user", "--mount", "sh", "-c", f'{mounts}RESOLV_MULTI=on exec "$@"', "sh", *command]


def tls_flags(name):
    return f"--tls-ca certs/ca.crt --tls-cert certs/{name}.crt --tls-key certs/{name}.key"


class Cluster:
    def __init__(self, directory, addresses=(), client_gid=None, nodes=NODES, files=None, cells=2):
        """`addresses` replace free ports. Workers and proxies run under `client_gid`, which a firewall can match.

        The servers and the operator's commands see `files`, as in `with_files`.
        """
        self._files = files
        self._cells = cells
        self.directory = directory
        self.client_gid = client_gid
        self.nodes = nodes
        self.processes = {}
        self.proxy_endpoints = self.nodes
        self.proxy_files = files
        ports = [f"{node}{port}" for node in self.nodes + SPARES for port in ("", "-peer", "-http")]
        with contextlib.ExitStack() as stack:
            self.addresses = {
                name: f"{HOST}:{stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1]}"
                for name in (*ports, *PROXIES, "dev", "dev-proxy", "dev-http")
            }
        self.addresses.update(addresses)

    @property
    def _operator(self):
        return f"--endpoints {self.join(self.nodes)} {tls_flags('ops')} --timeout 30s"

    def join(self, servers):
        return ",".join(self.addresses[server] for server in servers)

    def create(self, grace="0s", settings=""):
        """`settings` are more lines for each node's configuration."""
        self.run("cert ca test")
        self.run("cert ca other --dir other")
        for name in ("ops", "app", "edge"):
            self.issue(name)
        self.run("token create unknown.token")
        (self.directory / "policy.toml").write_text(f"""
            principals."cert:app" = {{}}
            principals."token:app".tokens = ["{self.run("token create app.token")}"]
            principals."token:reader".tokens = ["{self.run("token create reader.token")}"]
            namespaces."*" = {{ lock = ["cert:app", "token:app"], read = ["token:reader"] }}
        """)
        self._bootstrap(grace, settings)

    def create_like(self, original: "Cluster") -> None:
        """Creates a cluster with the CA and policy of another, so that only its id tells it apart."""
        shutil.copytree(original.directory / "certs", self.directory / "certs", ignore=shutil.ignore_patterns("node*"))
        shutil.copy(original.directory / "policy.toml", self.directory)
        self._bootstrap("0s", "")

    def _bootstrap(self, grace: str, settings: str) -> None:
        for deny_list in ("denied", "denied-by-proxies"):
            (self.directory / deny_list).touch()
        # Only a restore sets the epoch, so start from the backup of an empty cluster.
        with self.development_server() as operate:
            operate("snapshot save empty.backup")
        self._members = ", ".join(
            f'{{ name = "{node}", client = "{self.addresses[node]}", peer = "{self.addresses[f"{node}-peer"]}" }}'
            for node in self.nodes
        )
        for node in self.nodes:
            self._configure(node, settings)
        self.restore(f"empty.backup --epoch {EPOCH} --grace {grace}")
        self._start(self.nodes)
        self.operate("policy apply policy.toml")
        self._start(PROXIES)

    def restore(self, arguments):
        """Restores the stopped nodes, and leaves them stopped. Only the first one may still have data."""
        first, *others = self.nodes
        with self.started(*others):
            self.run(f"restore --config {first}.toml {arguments}")

    def _configure(self, node, settings=""):
        self.issue(node)
        (self.directory / f"{node}.toml").write_text(f"""
            data = "{node}"
            name = "{node}"
            admins = ["cert:ops"]
            timing.rebalance_delay_ms = 0
            listen.http = "{self.addresses[f"{node}-http"]}"
            tls = {{ ca = "certs/ca.crt", cert = "certs/{node}.crt", key = "certs/{node}.key", deny_list = "denied" }}
            cluster = {{ members = [{self._members}], cells = {self._cells}, shards = 1, segment_mib = 4 }}
            {settings}
        """)

    def issue(self, name, options=""):
        """Issues the certificate of a node, of the proxies (`edge`), or of a client."""
        if name in self.nodes:
            self.run(f"cert node {name} --host {self.addresses[name].split(':')[0]},{BALANCER_NAME} {options}")
        elif name == "edge":
            self.run(f"cert proxy edge --host {HOST},{PROXY_NAME},{','.join(map(host_name, PROXIES))} {options}")
        else:
            self.run(f"cert client {name} {options}")

    def install(self, target, *sources):
        """Replaces a file with the concatenation of others, by renaming."""
        staged = self.directory / "staged"
        staged.touch(0o600)
        staged.write_text("".join((self.directory / source).read_text() for source in sources))
        staged.rename(self.directory / target)

    def apply_documented_policy(self):
        """Applies the policy of docs/ops/security.md. Its tenants use `certs/shop.crt` and `billing.token`."""
        policy = re.search(r"(?s)cat > policy.toml <<EOF\n(.*?)EOF", (DOCS / "ops/security.md").read_text())[1]
        policy = re.sub(r"\$\(lockstep (.*)\)", lambda command: self.run(command[1]), policy)
        (self.directory / "policy.toml").write_text(policy)
        self.issue("shop")
        self.operate("policy apply policy.toml")

    def prepare(self, spare):
        """Starts an empty node, which waits until a command adds it."""
        self.nodes += (spare,)
        self._configure(spare)
        self._start([spare])

    def decommission(self, node):
        self.nodes = tuple(other for other in self.nodes if other != node)
        self._stop(node)
        shutil.rmtree(self.directory / node)

    def close(self):
        self._kill(self.processes)

    def _command(self, arguments, files=None, **options):
        command = with_files(files or self._files, [BINARY, *shlex.split(arguments)])
        return subprocess.Popen(command, cwd=self.directory, env=clean_environment(), text=True, **options)

    def run(self, arguments, check=True):
        """Like `operate`, for a command that needs no endpoints or credentials."""
        process = self._command(arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        output, errors = process.communicate()
        if process.returncode == 0:
            return output.strip()
        if check:
            raise RuntimeError(f"lockstep {arguments} exited with {process.returncode}: {errors}")
        return None

    def _spawn(self, name, arguments, **options):
        with open(self.directory / f"{name}.log", "a") as log:
            self.processes[name] = self._command(arguments, stdout=log, stderr=log, **options)

    def _start(self, servers):
        for server in servers:
            if server in SPARES:
                addresses = f"--client {self.addresses[server]} --peer {self.addresses[f'{server}-peer']}"
                self._spawn(server, f"serve --config {server}.toml {addresses}")
            elif server in self.nodes:
                self._spawn(server, f"serve --config {server}.toml")
            else:
                self._spawn_proxy(server)
        for proxy in set(servers) & set(PROXIES):
            self._await_proxy(f"https://{self.addresses[proxy]}")

    def _spawn_proxy(self, proxy, options=""):
        options += f" --listen {self.addresses[proxy]} --endpoints {self.join(self.proxy_endpoints)}"
        options += " --tls-deny-list denied-by-proxies"
        self._spawn(proxy, f"proxy {options} {tls_flags('edge')}", files=self.proxy_files, group=self.client_gid)

    def respawn_proxy(self, proxy, options=""):
        """Replaces a proxy's process, without waiting until it is ready."""
        self._kill([proxy])
        self._spawn_proxy(proxy, options)

    def readiness(self, proxy):
        """Returns the HTTP status of a proxy's `/readyz`, or None without a response."""
        try:
            self._get(f"https://{self.addresses[proxy]}/readyz")
        except urllib.error.HTTPError as error:
            return error.code
        except OSError:
            return None
        return 200

    def _get(self, url):
        context = ssl.create_default_context(cafile=self.directory / "certs/ca.crt")
        with urllib.request.urlopen(url, timeout=5, context=context) as response:
            return response.read().decode()

    def _await_proxy(self, url):
        def is_ready():
            with contextlib.suppress(OSError):
                self._get(f"{url}/readyz")
                return True

        wait_until(is_ready, f"{url} is not ready", 60)

    def _stop(self, server):
        self.processes[server].terminate()
        assert self.processes[server].wait(30) == 0, f"{server} has not stopped cleanly"

    def _kill(self, servers):
        for server in servers:
            self.processes[server].kill()
        for server in servers:
            self.processes[server].wait()

    @contextlib.contextmanager
    def development_server(self):
        """Runs a new cluster without TLS, whose servers are `dev` and `dev-proxy`. Yields its `operate`."""
        listen = f"--listen {self.addresses['dev']} --proxy-listen {self.addresses['dev-proxy']}"
        listen += f" --http-listen {self.addresses['dev-http']}"
        self._spawn("dev", f"dev --replicas 1 --cells {self._cells} --data dev {listen}")
        try:
            self._await_proxy(f"http://{self.addresses['dev-proxy']}")
            yield lambda arguments: self.run(f"{arguments} --endpoints {self.addresses['dev']}")
        finally:
            self._kill(["dev"])
            shutil.rmtree(self.directory / "dev")

    @contextlib.contextmanager
    def killed(self, *servers):
        """Kills servers, and restarts them after the block."""
        self._kill(servers)
        try:
            yield
        finally:
            self._start(servers)

    @contextlib.contextmanager
    def started(self, *servers):
        """Runs killed servers for a block."""
        self._start(servers)
        try:
            yield
        finally:
            self._kill(servers)

    @contextlib.contextmanager
    def draining(self, proxy):
        """Makes a proxy fail its readiness probe during a block, while it keeps serving."""
        self.respawn_proxy(proxy, "--drain-delay 60s")
        try:
            self._await_proxy(f"https://{self.addresses[proxy]}")
            self.processes[proxy].terminate()
            wait_until(lambda: self.readiness(proxy) == 503, "the proxy is not draining")
            yield
        finally:
            self._kill([proxy])
            self._start([proxy])

    def restart(self, server):
        """Restarts a proxy, or restarts a node and waits until it has caught up."""
        self._stop(server)
        self._start([server])
        if server in self.nodes:
            self.operate(f"members wait {self.addresses[server]}")

    def frozen(self, *servers):
        """Stops servers for a block. Their connections stay open."""
        return paused(*(self.processes[server] for server in servers))

    @contextlib.contextmanager
    def amended_policy(self, line):
        """Adds a line to the policy for a block."""
        (self.directory / "amended.toml").write_text((self.directory / "policy.toml").read_text() + line)
        try:
            self.operate("policy apply amended.toml")
            yield
        finally:
            self.operate("policy apply policy.toml")

    def publish(self, *addresses):
        """Sets the addresses of `PROXY_NAME`. Returns the hosts file that has them."""
        hosts = self.directory / "hosts"
        hosts.write_text("".join(f"{address} {PROXY_NAME}\n" for address in addresses))
        return hosts

    def operate(self, arguments, check=True):
        """Runs a command as the operator. Returns its output, or without `check` None if it fails."""
        return self.run(f"{arguments} {self._operator}", check)

    @contextlib.contextmanager
    def running(self, arguments, command):
        """Runs `lockstep ARGUMENTS -- COMMAND` as the operator during a block. Yields its process."""
        self._spawn("command", f"{arguments} {self._operator} -- {command}")
        try:
            yield self.processes["command"]
        finally:
            self._kill(["command"])

    def await_health(self):
        wait_until(lambda: self.operate("health", check=False) is not None, "the cluster is unhealthy", 60)

    def transfer_leadership(self, node):
        command = f"transfer-leader --to {self.addresses[node]}"
        wait_until(lambda: self.operate(command, check=False) is not None, f"{node} does not lead", 60)

    def forwarded_clients(self, node):
        """Counts the streams that reach a leader through other nodes."""
        metrics = self._get(f"https://{self.addresses[f'{node}-http']}/metrics")
        return int(re.search(r"(?m)^lockstep_forwarded_clients\S* (\d+)", metrics)[1])

    def connected_nodes(self, process):
        """Returns the nodes to which a process has a connection."""
        sockets = subprocess.check_output(["ss", "-Htnp", "state", "established"], text=True).splitlines()
        peers = {line.split()[3] for line in sockets if f"pid={process.pid}," in line}
        return [node for node in self.nodes if self.addresses[node] in peers]

    def id(self) -> str:
        return json.loads(self.operate("status --json"))["cluster"]

    def holders(self, name):
        return json.loads(self.operate(f"get {name} --all --json"))["holders"]

    def waiters(self, name):
        return json.loads(self.operate(f"get {name} --all --json"))["waiters"]

    def await_waiter(self, name):
        return wait_until(lambda: self.waiters(name), "no waiter is queued")[0]

    def await_waiters(self, name, count):
        wait_until(lambda: len(self.waiters(name)) == count, "some acquires are not queued", 60)

    def await_unused(self, name, timeout=20):
        wait_until(lambda: not self.waiters(name) and not self.holders(name), "a hold or wait remains", timeout)

    def block(self, name, options=""):
        """Takes a lock with a lease that outlasts any fault. Returns a function that releases it."""
        key_file = f"--key-file {time.monotonic_ns()}.key"
        grant = self.operate(f"lease acquire {name} --ttl 10m --wait 30s --owner {OWNER} {key_file} {options} --json")
        return lambda: self.operate(f"lease release {key_file} --if-token {json.loads(grant)['token']}")

    def _cell(self, name):
        namespaces = map(json.loads, self.operate("namespace list --json").splitlines())
        return next(row["cell"] for row in namespaces if row["namespace"] == name.split("/")[2])

    def leader(self, name):
        """Returns the node that leads the cell of a lock that is in use."""
        self.await_health()
        return f"node{json.loads(self.operate('status --json'))['cells'][self._cell(name)]['leader']}"

    @contextlib.contextmanager
    def moving(self, name):
        """Moves a held lock's namespace to the other cell. The block must release the lock."""
        # A move is refused if a lease outlasts its timeout.
        options = f"--to-cell {1 - self._cell(name)} --drain-timeout 20m {self._operator}"
        self._spawn("move", f"namespace move {name.split('/')[2]} {options}")
        wait_until(lambda: self.holders(name)[0]["release_requested"], "the move has not started")
        yield
        if self.processes["move"].wait(60) != 0:
            raise RuntimeError(f"the move failed; see {self.directory}/move.log")
