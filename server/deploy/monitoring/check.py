"""Checks the alert rules and the dashboard against a live cluster. `.ci/monitoring` runs this."""

import contextlib
import json
import math
import os
import re
import signal
import socket
import socketserver
import ssl
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
BINARY = sys.argv[1]
NODES = range(1, 6)
CELLS = 2
SLOW_NODE = 3
SLOW_BYTES_PER_SECOND = 1000
SELECTOR = re.compile(r"(?<![\w:])(?:lockstep_\w+|process_\w+|\w+:lockstep_[\w:]+|up\b)(?:\{[^}]*\})?")


def free_address(host):
    with socket.create_server((host, 0)) as listener:
        return f"{host}:{listener.getsockname()[1]}"


# One host per listener, so that the ports cannot collide.
CLIENT, PEER, HTTP = ({n: free_address(f"127.0.0.{base + n}") for n in NODES} for base in (10, 20, 30))
PROXY, PROMETHEUS = (free_address(f"127.0.0.{n}") for n in (41, 42))
BEHIND_RELAY = free_address("127.0.0.43")
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))
ENVIRONMENT = {"PATH": os.environ["PATH"]}
CONNECT = ["--endpoints", ",".join(CLIENT.values()), "--tls-ca", "certs/ca.crt"]


def socket_address(address):
    host, port = address.split(":")
    return host, int(port)


class Relay(socketserver.BaseRequestHandler):
    """Carries a connection to the peer port of SLOW_NODE."""

    is_slow = False

    def handle(self):
        with contextlib.suppress(OSError), socket.create_connection(socket_address(BEHIND_RELAY)) as node:
            threading.Thread(target=self.forward, args=(node, self.request), daemon=True).start()
            self.forward(self.request, node)

    def forward(self, source, sink):
        with contextlib.suppress(OSError):
            while data := source.recv(SLOW_BYTES_PER_SECOND):
                sink.sendall(data)
                if self.is_slow:
                    time.sleep(len(data) / SLOW_BYTES_PER_SECOND)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


def start_relay():
    server = socketserver.ThreadingTCPServer(socket_address(PEER[SLOW_NODE]), Relay)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()


def identity(name):
    return [*CONNECT, "--tls-cert", f"certs/{name}.crt", "--tls-key", f"certs/{name}.key"]


def lockstep(*arguments):
    return subprocess.check_output([BINARY, *arguments], env=ENVIRONMENT, text=True, timeout=90).strip()


def start(stack, name, *command):
    with open(f"{name}.log", "w") as log:
        process = stack.enter_context(subprocess.Popen(command, env=ENVIRONMENT, stdout=log, stderr=log))
    stack.callback(process.kill)
    return process


def api(path, **parameters):
    with OPENER.open(f"http://{PROMETHEUS}/api/v1/{path}?{urllib.parse.urlencode(parameters)}", timeout=30) as reply:
        return json.load(reply)["data"]


def has_data(query):
    return any(math.isfinite(float(row["value"][1])) for row in api("query", query=query)["result"])


def expect(claim, find_problems, seconds=180):
    """Waits until `find_problems` returns none."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            problems = find_problems()
        except OSError as error:
            problems = [error]
        if not problems:
            return print(f"ok: {claim}", flush=True)
        if time.monotonic() > deadline:
            sys.exit("\n  ".join([f"FAILED: {claim} (logs are in {Path.cwd()})", *map(str, problems)]))
        time.sleep(2)


def expect_data(claim, queries, seconds=180):
    assert queries, claim
    expect(f"{claim} ({len(queries)} queries)", lambda: [it for it in queries if not has_data(it)], seconds)


def start_cluster(stack):
    """Starts five nodes and a proxy with TLS, and returns the nodes."""
    lockstep("cert", "ca", "test")
    lockstep("cert", "client", "ops")
    lockstep("cert", "client", "demo")
    lockstep("cert", "proxy", "edge", "--host", PROXY.split(":")[0])
    members = ", ".join(f'{{ name = "db{n}", client = "{CLIENT[n]}", peer = "{PEER[n]}" }}' for n in NODES)
    Path("backups").mkdir()
    nodes = {}
    for n in NODES:
        lockstep("cert", "node", f"db{n}", "--host", ",".join(it[n].split(":")[0] for it in (CLIENT, PEER, HTTP)))
        Path(f"node{n}.toml").write_text(f"""
            data = "data{n}"
            name = "db{n}"
            cluster = {{ members = [{members}], cells = {CELLS}, shards = 1, segment_mib = 4 }}
            admins = ["cert:ops"]
            # A leader cannot fall behind.
            leader_priority = {{ db{SLOW_NODE} = 0 }}
            listen = {{ http = "{HTTP[n]}", peer = "{BEHIND_RELAY if n == SLOW_NODE else PEER[n]}" }}
            tls = {{ ca = "certs/ca.crt", cert = "certs/db{n}.crt", key = "certs/db{n}.key" }}
            # Avoid elections on a busy machine.
            timing = {{ heartbeat_ms = 500, election_ms_min = 5000, election_ms_max = 8000 }}
            backup = {{ url = "{Path.cwd()}/backups" }}
        """)
        nodes[n] = start(stack, f"node{n}", BINARY, "serve", "--config", f"node{n}.toml")
    lockstep("init", "--timeout", "1m", *identity("ops"))
    start(stack, "proxy", BINARY, "proxy", "--listen", PROXY, *identity("edge"))
    return nodes


def start_prometheus(stack):
    """Starts Prometheus with the example configuration, adapted to this cluster."""
    config = (HERE / "prometheus.yml").read_text()
    targets = iter([list(HTTP.values()), [PROXY]])
    config = re.sub(r"targets: .*", lambda _: f"targets: {json.dumps(next(targets))}", config)
    for old, new in [("15s", "10s"), ("/etc/lockstep", "certs"), ("alerts.yml", json.dumps(str(HERE / "alerts.yml")))]:
        config = config.replace(old, new)
    Path("prometheus.yml").write_text(config)
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={PROMETHEUS}"]
    start(stack, "prometheus", "prometheus", *flags)


def apply_policy(token_hash):
    Path("policy.toml").write_text(f"""
        principals."cert:demo" = {{}}
        principals."token:prometheus".tokens = ["{token_hash}"]
        namespaces.demo.lock = ["cert:demo"]
        namespaces."*".read = ["token:prometheus"]
    """)
    lockstep("policy", "apply", "policy.toml", "--timeout", "1m", *identity("ops"))


def stage_incidents(stack):
    """Registers a stuck partition worker and three others, and pauses the others."""
    command = [BINARY, "lock", "/ls/demo/orders/members", "--shared", *identity("demo"), "--value"]
    values = ["count=4 stuck=1", *["count=4"] * 3]
    workers = [start(stack, f"worker{n}", *command, value, "--", "sleep", "600") for n, value in enumerate(values)]
    expect_data("the workers are counted", ["sum(lockstep_namespace_workers) == 4"])
    for worker in workers[1:]:
        worker.send_signal(signal.SIGSTOP)


def send_requests():
    """Causes a wait, keep-alives, and a success and an error in the proxy."""
    lock = [BINARY, "lock", "/ls/demo/job", "--ttl", "15s", "--wait", "1m", *identity("demo"), "--", "sleep", "7"]
    holders = [subprocess.Popen(lock, env=ENVIRONMENT) for _ in range(2)]
    assert [holder.wait(90) for holder in holders] == [0, 0]
    context = ssl.create_default_context(cafile="certs/ca.crt")
    context.load_cert_chain("certs/demo.crt", "certs/demo.key")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    for name, expected in [("/ls/demo/job", 200), ("invalid", 400)]:
        body, headers = json.dumps({"name": name}).encode(), {"content-type": "application/json"}
        try:
            status = opener.open(urllib.request.Request(f"https://{PROXY}/v1/get-lock", body, headers), timeout=30).status
        except urllib.error.HTTPError as error:
            status = error.code
        assert status == expected, (name, status)


def check_slow_member():
    """The unit tests cover the 10 minutes for which the alert is pending."""
    alert = 'ALERTS{alertname="LockstepMemberBehind"}'
    own_alert = f'ALERTS{{alertname="LockstepMemberBehind",instance="{HTTP[SLOW_NODE]}"}}'
    expect_data("no healthy member has counted as behind", [f"absent_over_time({alert}[1h])"], 0)
    Relay.is_slow = True
    for _ in range(100):
        lockstep("lock", "/ls/demo/job", "--value", "x" * SLOW_BYTES_PER_SECOND, *identity("demo"), "--", "true")
    expect_data("only the member on a slow link counts as behind", [own_alert, f"count({alert}) == 1"])
    Relay.is_slow = False
    expect_data("that member catches up", [f"absent({alert})"])


def has_anchor(link):
    path, anchor = link.split("#")
    headings = re.findall(r"^#+ (.*)", re.sub(r"(?s)```.*?```", "", (ROOT / path).read_text()), re.MULTILINE)
    return anchor in (re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings)


def rules():
    return [rule for group in api("rules")["groups"] for rule in group["rules"]]


def scrape_errors():
    targets = api("targets")["activeTargets"]
    errors = [f"{it['scrapeUrl']}: {it['health']} {it['lastError']}" for it in targets if it["health"] != "up"]
    return errors if targets else ["no targets"]


def panel_queries():
    panels = json.loads((HERE / "grafana.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    return [query.replace("$cluster", "prod").replace("$namespace", "demo").replace("$__rate_interval", "5m") for query in queries]


def main(stack):
    start_relay()
    nodes = start_cluster(stack)
    token_hash = lockstep("token", "create", "certs/prometheus.token")
    start_prometheus(stack)
    expect("scrapes succeed", scrape_errors)
    expect_data("the cluster is up", [
        "sum(up) == 6",
        f"sum(lockstep_raft_member_reachable) == {CELLS * (len(NODES) - 1)}",
        f"sum(lockstep_raft_peer_connected) == {CELLS * len(NODES) * (len(NODES) - 1)}",
        f"lockstep_proxy_cells_connected == {CELLS}",
        f'sum(lockstep_connections{{kind="proxy"}}) >= {CELLS}',
        "min(lockstep_wal_space_available_bytes) > 0",
    ])

    alerts = [rule for rule in rules() if rule["type"] == "alerting"]
    links, tests = [it["annotations"]["runbook_url"] for it in alerts], (HERE / "alerts.test.yml").read_text()
    expect("runbook anchors exist", lambda: [link for link in links if not has_anchor(link)], 0)
    expect("every alert has a unit test", lambda: [it["name"] for it in alerts if f'"{it["name"]}"' not in tests], 0)

    expect_data("namespaces are hidden from an unknown token", ["min(lockstep_namespaces_hidden) == 1", "absent(lockstep_namespace_holds)"])
    apply_policy(token_hash)
    lockstep("lock", "/ls/demo/job", *identity("demo"), "--", "true")
    lockstep("lock", '/ls/a"b\\/job', *identity("ops"), "--", "true")
    expect_data("namespaces are shown, whatever their names", ['count(lockstep_namespace_holds{lock_namespace!="/other"}) == 2'])
    send_requests()
    expect("scrapes succeed under a policy", scrape_errors)
    expect_data("the rules' metrics exist", {it for rule in rules() for it in SELECTOR.findall(rule["query"])})
    expect_data("the panels' metrics exist", {it for query in panel_queries() for it in SELECTOR.findall(query)})
    expect_data("every panel has data", panel_queries())
    expect("every rule evaluates", lambda: [rule["name"] for rule in rules() if rule["health"] != "ok"])
    expect_data("no alert fires", ['absent(ALERTS{alertstate="firing"})'], 0)

    check_slow_member()

    stage_incidents(stack)
    nodes[5].kill()
    expect_data("killing a node fires an alert", [
        f'ALERTS{{alertname="LockstepNodeDown",alertstate="firing",instance="{HTTP[5]}"}}',
        'ALERTS{alertname="LockstepMemberUnreachable",alertstate="pending",member="5"}',
    ])
    expect_data("incidents fire alerts that name their namespace", [
        f'ALERTS{{alertname="Lockstep{name}",alertstate="firing",lock_namespace="demo"}}'
        for name in ("HoldersExpiring", "WorkerStuck", "WorkerDead")
    ])
    expect_data("one failure of five is not critical", ['absent(ALERTS{alertstate="firing",severity="critical"})'], 0)

    for file in Path("data4").iterdir():
        file.unlink(missing_ok=True)
    expect_data("an emptied directory fires an alert", [f'ALERTS{{alertname="LockstepDataDirectoryLost",alertstate="firing",instance="{HTTP[4]}"}}'])

    # As in a partition, the proxy's connections stay open.
    for node in nodes.values():
        node.send_signal(signal.SIGSTOP)
    expect_data("an idle proxy that reaches no leader fires an alert", ['ALERTS{alertname="LockstepProxyDisconnected",alertstate="firing"}'])


if __name__ == "__main__":
    with contextlib.ExitStack() as processes:
        main(processes)
