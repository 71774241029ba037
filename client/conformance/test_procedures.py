"""The procedures of docs/ops, under applications in all five libraries, with TLS and the documented policy."""

import contextlib
import re
import shutil
import socket
import ssl
import subprocess
import time

import pytest

from application import TTL, undisturbed
from cluster import BINARY, DOCS, EPOCH, HOST, NODES, PROXIES, SPARES, clean_environment, wait_until
from driver import LANGUAGES, Workers
from pool import Member, Pool

NAME = "/ls/shop/job"
SHOP = {"nodes": NODES, "TOKEN_FILE": None, "TLS_CERT": "certs/shop.crt", "TLS_KEY": "certs/shop.key"}
CERTIFICATES = (*NODES, "edge", "ops", "shop")
# Servers read their TLS files every second, and native clients their token files.
RELOAD_SECONDS = 2


@pytest.fixture
def cluster(documented_cluster):
    return documented_cluster


def test_all_languages_survive_the_rotation_of_certificates(cluster):
    validity = 70
    expiry = time.monotonic() + validity
    cluster.issue("shop", f"--force --valid-for {validity}s")
    with undisturbed(cluster, NAME, **SHOP):
        for name in CERTIFICATES:
            cluster.issue(name, "--force")
        time.sleep(max(0, expiry - time.monotonic()))


@pytest.mark.parametrize("language", LANGUAGES)
def test_replaced_certificate_is_denied_on_the_nodes_before_the_proxies(cluster, language):
    fingerprint = cluster.run("cert show --fingerprint certs/shop.crt")
    # A failover to a second proxy would open a new connection in any case.
    with undisturbed(cluster, NAME, [language], proxies=PROXIES[:1], **SHOP):
        cluster.issue("shop", "--force")
        (cluster.directory / "denied").write_text(fingerprint)
        time.sleep(15)
        (cluster.directory / "denied-by-proxies").write_text(fingerprint)


def rotate_ca(cluster):
    def finish_step():
        time.sleep(RELOAD_SECONDS)
        cluster.await_health()

    cluster.run("cert ca test --dir certs2")
    cluster.install("certs/ca.crt", "certs/ca.crt", "certs2/ca.crt")
    finish_step()
    for name in CERTIFICATES:
        cluster.issue(name, "--dir certs2")
        cluster.install(f"certs/{name}.crt", f"certs2/{name}.crt")
        cluster.install(f"certs/{name}.key", f"certs2/{name}.key")
    finish_step()
    move = re.search(r"\[ -e certs2[^`]*", (DOCS / "ops/tls.md").read_text())[0]
    subprocess.run(["sh", "-c", move], cwd=cluster.directory, check=True)
    finish_step()
    for server in NODES + PROXIES:
        cluster.restart(server)


def rotate_token(cluster):
    def apply(text):
        path.write_text(text)
        cluster.operate("policy apply policy.toml")

    path = cluster.directory / "policy.toml"
    policy = path.read_text()
    old = re.search(r'"sha256:\w+"', policy)[0]
    new = f'"{cluster.run("token create new.token")}"'
    apply(policy.replace(old, f"{old}, {new}"))
    cluster.install("billing.token", "new.token")
    time.sleep(RELOAD_SECONDS)
    apply(policy.replace(old, new))


def test_all_languages_survive_two_rotations_of_the_ca(cluster):
    with undisturbed(cluster, NAME, **SHOP):
        rotate_ca(cluster)
        rotate_ca(cluster)


def test_all_languages_survive_the_rotation_of_a_token(cluster):
    with undisturbed(cluster, "/ls/billing/job", nodes=NODES, TOKEN_FILE="billing.token"):
        rotate_token(cluster)


def thief_obtains_token(cluster, victim):
    """Returns whether a client sends its token to a server that has the victim's stolen key."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(cluster.directory / "stolen.crt", cluster.directory / "stolen.key")
    token = (cluster.directory / "billing.token").read_bytes().strip()
    with socket.create_server((HOST, 0)) as listener:
        listener.settimeout(20)
        address = f"{HOST}:{listener.getsockname()[1]}"
        environment = clean_environment() | {"LOCKSTEP_TLS_CA": "certs/ca.crt", "LOCKSTEP_TOKEN_FILE": "billing.token"}
        if victim in NODES:
            command = [BINARY, "whoami", "--endpoints", address]
        else:
            command = [DOCS.parent / "client/shell/with-lock", NAME, "--", "true"]
            environment["LOCKSTEP_PROXY"] = f"https://{address}"
        client = subprocess.Popen(command, cwd=cluster.directory, env=environment)
        try:
            connection, _ = listener.accept()
            connection.settimeout(20)
            with contextlib.suppress(ssl.SSLError), tls.wrap_socket(connection, server_side=True) as stream:
                return token in stream.recv(65536)
            return False
        finally:
            client.kill()
            client.wait()


@pytest.mark.parametrize("victim", [NODES[0], "edge"])
def test_stolen_server_key_obtains_no_new_token(cluster, victim):
    def replace_key():
        cluster.issue(victim, "--force")
        time.sleep(RELOAD_SECONDS)

    def deny():
        for deny_list in ("denied", "denied-by-proxies"):
            (cluster.directory / deny_list).write_text(cluster.run("cert show --fingerprint stolen.crt"))

    def replace_token():
        rotate_token(cluster)
        assert not thief_obtains_token(cluster, victim)

    for suffix in ("crt", "key"):
        shutil.copy(cluster.directory / f"certs/{victim}.{suffix}", cluster.directory / f"stolen.{suffix}")
    assert thief_obtains_token(cluster, victim)
    steps = {
        "rotate-a-certificate": replace_key,
        "deny-a-certificate": deny,
        "rotate-the-ca": lambda: rotate_ca(cluster),
        "rotate-a-token": replace_token,
    }
    section = (DOCS / "ops/tls.md").read_text().split("## Replace a stolen")[1].split("\n## ")[0]
    for link in re.findall(r"#([a-z-]+)\)", section):
        steps.pop(link)()
    assert not steps


def test_all_languages_survive_the_replacement_of_every_member(cluster):
    with undisturbed(cluster, NAME, **SHOP):
        for old, new in zip(NODES, SPARES, strict=True):
            cluster.prepare(new)
            verdict = cluster.operate(f"members replace {cluster.addresses[old]} {cluster.addresses[new]}")
            assert "no cell needs it" in verdict
            cluster.decommission(old)
            cluster.await_health()


def test_all_languages_survive_the_move_of_every_cell(cluster):
    with undisturbed(cluster, NAME, **SHOP) as workers:
        for spare in SPARES:
            cluster.prepare(spare)
        move = f"cells move 0-1 --to {cluster.join(SPARES)}"
        cluster.operate(f"{move} --dry-run")
        cluster.operate(move)
        cluster.await_health()
        for node in NODES:
            cluster.decommission(node)
        for worker in workers:
            worker.acquire("report", f"/ls/shop-jobs/{worker.language}")


class Service:
    """Holds a lock and a lease, leads an election and watches it. A move or a restore interrupts all of these."""

    def __init__(self, worker):
        self.worker = worker
        self.path = f"{NAME}-{worker.language}"
        self.leader = Member(worker, "leader")
        self.leader.send("lead", f"{self.path}/leader", "prompt")
        wait_until(lambda: self.leader.running, f"{worker.language} does not lead")
        worker.ask(f"watch watch {self.path}/leader", "reset")
        worker.acquire("lock", f"{self.path}/lock")
        self.last_fence = worker.acquire("lease", f"{self.path}/lease", "lease:200000")

    def expect_recovery(self):
        """Checks that the process works again without a restart, and with higher fences."""
        language = self.worker.language
        wait_until(lambda: self.leader.running.get(0, 0) > self.last_fence, f"{language} does not lead again", 60)
        term = f"{self.path}/leader {self.leader.running[0]}:"
        wait_until(
            lambda: any(event.text.startswith(term) for event in self.worker.take_all("watch")),
            f"the watch of {language} has not resumed",
        )
        assert self.worker.acquire("new-lock", f"{self.path}/lock") > self.last_fence
        assert self.worker.acquire("new-lease", f"{self.path}/lease", "lease:200000") > self.last_fence


@pytest.fixture
def services(cluster):
    with Workers(cluster, None, ttl=TTL, **SHOP) as start:
        yield [Service(start(language)) for language in LANGUAGES]


def test_all_languages_follow_the_move_of_a_namespace(cluster, services):
    pool = Pool(cluster, NAME)
    shares = {pool.join(service.worker, len(services)): 1 for service in services}
    before = pool.settle(shares)
    with cluster.moving(f"{services[0].path}/lock"):
        for service in services:
            service.worker.expect("lock", "revoke-requested")
            service.worker.release("lock")
            service.worker.ask("renew lease 200000", "renewed")
            service.worker.release("lease")
    for service in services:
        service.expect_recovery()
    pool.settle(shares, after=before)


def test_all_languages_recover_from_a_restore(cluster, services):
    pool = Pool(cluster, NAME)
    shares = {pool.join(service.worker, len(services)): 1 for service in services}
    before = pool.settle(shares)
    cluster.operate("snapshot save latest.backup")
    with cluster.killed(*NODES):
        for node in NODES:
            (cluster.directory / node).rename(cluster.directory / f"{node}-old")
        cluster.restore(f"latest.backup --epoch {EPOCH + 1} --grace safe")
        # An operator starts the nodes one at a time, so the first has no quorum for a while.
        with cluster.started(NODES[0]):
            time.sleep(TTL)
    cluster.operate("policy apply policy.toml")
    for service in services:
        service.worker.expect("lock", "lost")
        service.worker.ask("renew lease 200000", "error")
        service.worker.expect_no_fence("lease")
        assert "grace period" in service.worker.ask(f"acquire early {service.path}/lock exclusive try", "busy").text
        wait_until(lambda service=service: not service.leader.running, "a leader has outlasted the restore")
    # The long `max_lease` of the jobs does not delay the application's other locks.
    assert re.search(r"grace period: [1-6]m", cluster.operate(f"get {NAME}"))
    cluster.operate("end-grace --namespace shop --force")
    for service in services:
        service.expect_recovery()
    pool.settle(shares, after=before, timeout=60)
