"""Credentials. The other tests use TLS and a token file."""

import contextlib
import re
import shutil
import subprocess
import time

import pytest

from cluster import BINARY, DOCS, Cluster, wait_until
from driver import NATIVE, Workers, libraries, only
from network import HOST, Balancer
from test_inputs import WITH_LOCK, bounded, environment_of, finish

BOM = "\ufeff"


def test_plaintext_needs_no_credentials(cluster, start, name):
    with cluster.development_server():
        server = "dev" if start.language in NATIVE else "dev-proxy"
        start(servers=[server], TLS_CA=None, TOKEN_FILE=None).acquire("a", name)


@only("go", "node", "java")
def test_plaintext_request_to_a_tls_proxy_fails_with_advice(cluster, start, name):
    worker = start(TLS_CA=None, TOKEN_FILE=None)
    assert "LOCKSTEP_TLS_CA" in str(worker.ask(f"acquire a {name} exclusive forever", "error"))


def test_client_certificate(cluster, start, name):
    start(TOKEN_FILE=None, TLS_CERT="certs/app.crt", TLS_KEY="certs/app.key").acquire("a", name)
    assert cluster.holders(name)[0]["principal"] == "cert:app"


def test_refusal_is_not_retried(cluster, start, name):
    for token_file in (None, "unknown.token", "reader.token"):
        start(TOKEN_FILE=token_file).ask(f"acquire a {name} exclusive forever", "error")


def granted_to_reader(cluster: Cluster, name: str) -> contextlib.AbstractContextManager[None]:
    """Lets `reader.token` take the lock for a block."""
    return cluster.amended_policy(f'namespaces."{name.split("/")[2]}".lock = ["token:reader"]')


@libraries
def test_standby_that_loses_its_permission_is_denied(cluster: Cluster, start: Workers, name: str) -> None:
    cluster.block(name)
    worker = start(TOKEN_FILE="reader.token")
    with granted_to_reader(cluster, name):
        worker.send(f"acquire standby {name} exclusive forever")
        cluster.await_waiter(name)
    text = worker.expect("standby", "error").text
    denial = worker.ask(f"acquire later {name} exclusive forever", "error").text
    assert text == denial


@pytest.mark.parametrize("program", [[BINARY, "lock"], [WITH_LOCK]], ids=["cli", "with-lock"])
def test_command_that_loses_its_permission_exits_with_77(cluster: Cluster, name: str, program: list[str]) -> None:
    cluster.block(name)
    environment = environment_of(cluster, {"TOKEN_FILE": "reader.token"})
    with contextlib.ExitStack() as stack:
        with granted_to_reader(cluster, name):
            standby = stack.enter_context(
                bounded([*program, name, "--", "true"], cwd=cluster.directory, env=environment)
            )
            cluster.await_waiter(name)
        output = finish(standby).output
    assert standby.returncode == 77, output


def test_server_of_another_ca_is_rejected(cluster, start, name):
    start(TLS_CA="other/ca.crt").ask(f"acquire a {name} exclusive 2000", "error", "busy")


def issue(cluster, name, issuer, common_name, *extensions):
    """Creates certs/NAME.key and certs/NAME.crt, which includes the issuer's certificate."""
    certs = cluster.directory / "certs"
    command = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout {name}.key"
    command += f" -CA {issuer}.crt -CAkey {issuer}.key -subj /CN={common_name}"
    options = [word for extension in extensions for word in ("-addext", extension)]
    issued = subprocess.run([*command.split(), *options], cwd=certs, check=True, capture_output=True).stdout
    (certs / f"{name}.crt").write_bytes(issued + (certs / f"{issuer}.crt").read_bytes())


@only("go", "node", "java")
def test_common_name_does_not_identify_a_proxy(cluster, start, name):
    for san, outcome in [("DNS:localhost", "lock"), ("email:dev@example.com", "error")]:
        issue(cluster, "named", "ca", "localhost", "basicConstraints=CA:FALSE", f"subjectAltName={san}")
        with Balancer(cluster, has_tls=True, certificate="named", host="127.0.0.1") as balancer:
            start(PROXY=f"localhost:{balancer.port}").ask(f"get a {name}", outcome)


@only("go", "node", "java")
def test_documented_name_constraints_exclude_the_address_of_a_proxy(cluster, start, name):
    documented = re.search("^nameConstraints = .*", (DOCS / "ops/tls.md").read_text(), re.MULTILINE)[0]
    root = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=root -keyout root.key -out root.crt"
    subprocess.run(["openssl", *root.split()], cwd=cluster.directory / "certs", check=True)
    for constraints, outcome in [([], "lock"), ([documented], "error")]:
        issue(cluster, "team", "root", "team", *constraints)
        sans = f"subjectAltName=DNS:a.shop.example.com,IP:{HOST}"
        issue(cluster, "impostor", "team", "impostor", "basicConstraints=CA:FALSE", sans)
        with Balancer(cluster, has_tls=True, certificate="impostor") as balancer:
            start(PROXY=balancer.address, TLS_CA="certs/root.crt").ask(f"get a {name}", outcome)


def test_token_file_is_read_again(cluster, start, name):
    token_file = cluster.directory / "rotating.token"
    shutil.copy(cluster.directory / "unknown.token", token_file)
    worker = start(TOKEN_FILE=token_file)
    worker.ask(f"acquire a {name} exclusive try", "error")
    shutil.copy(cluster.directory / "app.token", token_file)
    ids = iter(range(1000))

    def is_accepted():
        return worker.ask(f"acquire b{next(ids)} {name} exclusive try", "acquired", "error").kind == "acquired"

    wait_until(is_accepted, "the new token is not used", 8)


def test_concatenated_pem_files_are_read(cluster, start, name):
    def read(path):
        return (cluster.directory / path).read_text().strip()

    def write(path, text):
        (cluster.directory / path).write_bytes(text.encode())
        return path

    ours, other = read("certs/ca.crt"), read("other/ca.crt")
    bundles = [
        f"{BOM}{ours}\n{other}\n",
        f"{BOM}{other}\n{BOM}{ours}\n".replace("\n", "\r\n"),
        f"{ours}{other}",
        f"{other}{BOM}{ours}",
    ]
    for i, bundle in enumerate(bundles):
        start(TLS_CA=write(f"bundle{i}.crt", bundle)).acquire("a", f"{name}/{i}")
    cert = write("marked.crt", BOM + read("certs/app.crt") + ours)
    key = write("marked.key", BOM + read("certs/app.key"))
    start(TOKEN_FILE=None, TLS_CERT=cert, TLS_KEY=key).acquire("a", name)


@libraries
def test_broken_tls_file_keeps_the_previous_configuration(cluster, start, name):
    files = {"own-ca.crt": "certs/ca.crt", "own.crt": "certs/app.crt", "own.key": "certs/app.key"}

    def repair():
        for target, source in files.items():
            cluster.install(target, source)

    repair()
    worker = start(TOKEN_FILE=None, TLS_CA="own-ca.crt", TLS_CERT="own.crt", TLS_KEY="own.key")
    worker.acquire("first", name)
    faults = {
        "missing-ca": (cluster.directory / "own-ca.crt").unlink,
        "empty-ca": lambda: cluster.install("own-ca.crt"),
        "empty-certificate": lambda: cluster.install("own.crt"),
        "mismatched-key": lambda: cluster.install("own.key", "certs/ops.key"),
    }
    for id, damage in faults.items():
        with cluster.killed(*worker.servers):
            repair()
            damage()
        worker.acquire(id, f"{name}-{id}", wait=15_000)
        assert cluster.holders(f"{name}-{id}")[0]["principal"] == "cert:app"
    assert "cannot reload the TLS files" in worker.log.read_text()


@libraries
def test_ca_is_reloaded_although_the_key_is_mismatched(cluster, start, name):
    cluster.install("own-ca.crt", "other/ca.crt")
    cluster.install("own.crt", "certs/app.crt")
    worker = start(TOKEN_FILE=None, TLS_CA="own-ca.crt", TLS_CERT="own.crt", TLS_KEY="certs/app.key")
    cluster.install("own-ca.crt", "other/ca.crt", "certs/ca.crt")
    cluster.install("own.crt", "certs/ops.crt")
    worker.acquire("a", name)
    assert cluster.holders(name)[0]["principal"] == "cert:app"


@libraries
def test_keys_in_the_traditional_formats_are_read(cluster, start, name):
    """These are PKCS #1 and SEC 1, which cert-manager and older versions of OpenSSL write by default."""
    for id, generate in {"rsa": "genrsa -traditional", "ec": "ecparam -name prime256v1 -genkey"}.items():
        extensions = "-addext subjectAltName=URI:lockstep://test/client/app -addext basicConstraints=CA:FALSE"
        issue = f"req -x509 -key {id}.key -CA certs/ca.crt -CAkey certs/ca.key -subj /CN=app {extensions}"
        for command in (f"{generate} -out {id}.key", f"{issue} -out {id}.crt"):
            subprocess.run(["openssl", *command.split()], cwd=cluster.directory, check=True)
        start(TOKEN_FILE=None, TLS_CERT=f"{id}.crt", TLS_KEY=f"{id}.key").acquire("a", f"{name}-{id}")


@libraries
def test_broken_token_file_keeps_the_previous_token(cluster, start, name):
    cluster.install("own.token", "app.token")
    worker = start(TOKEN_FILE="own.token")
    worker.acquire("first", f"{name}-first")
    with cluster.killed(*worker.servers):
        cluster.install("own.token")
    worker.acquire("a", name, wait=15_000)


@only("go", "node", "java")
def test_removed_ca_is_refused_even_if_the_server_resumes_sessions(cluster, start, name):
    """Nodes and proxies resume no TLS sessions, but a load balancer may."""
    cluster.install("own-ca.crt", "certs/ca.crt", "other/ca.crt")
    with Balancer(cluster, has_tls=True) as balancer:
        worker = start(PROXY=balancer.address, TLS_CA="own-ca.crt")
        worker.ask(f"get first {name}", "lock")
        balancer.disconnect()
        worker.ask(f"get second {name}", "lock")
        assert balancer.has_resumed_tls or worker.language != "java", "the case does not cover resumption"
        cluster.install("own-ca.crt", "other/ca.crt")
        # Node.js reads its files at most every 100 ms.
        time.sleep(0.5)
        balancer.disconnect()
        worker.send(f"acquire standby {name} exclusive forever")
        assert "certificate" in worker.ask(f"get refused {name}", "error").text
        worker.expect_nothing("standby")
        cluster.install("own-ca.crt", "certs/ca.crt")
        worker.expect("standby", "acquired")


@libraries
def test_truncated_token_costs_no_lock(cluster, start, name):
    cluster.install("own.token", "app.token")
    worker = start(TOKEN_FILE="own.token")
    fence = worker.acquire("a", name)
    worker.acquire("lease", f"{name}-lease", "lease:60000")
    path = cluster.directory / "own.token"
    token = path.read_text()
    path.write_text(token[: len(token) // 2])
    time.sleep(8)
    worker.expect_held("a", fence)
    worker.ask("renew lease 60000", "renewed")
    assert worker.log.read_text().count("cannot reload the token file") == 1
