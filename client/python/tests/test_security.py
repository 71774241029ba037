"""TLS and tokens. `lockstep dev` has no TLS, so these tests use `lockstep serve`."""

import socket
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from conftest import BINARY
from lockstep import (
    Client,
    InvalidRequestError,
    PermissionDeniedError,
    QuotaExceededError,
    Tls,
    UnavailableError,
)

NAME = "/ls/shop/job"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Path]]:
    directory = tmp_path_factory.mktemp("cluster")

    def run(arguments: str) -> str:
        return subprocess.check_output([BINARY, *arguments.split()], cwd=directory, text=True).strip()

    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        endpoint, peer = (f"127.0.0.1:{listener.getsockname()[1]}" for listener in (first, second))
    for arguments in [
        "ca test",
        "node db --host 127.0.0.1",
        "client ops",
        "client shop",
        "ca test --dir other",
    ]:
        run(f"cert {arguments}")
    (directory / "node.toml").write_text(f"""
        data = "data"
        name = "db"
        admins = ["cert:ops"]
        tls = {{ ca = "certs/ca.crt", cert = "certs/db.crt", key = "certs/db.key" }}
        cluster.members = [{{ name = "db", client = "{endpoint}", peer = "{peer}" }}]
        cluster.cells = 1
        cluster.segment_mib = 4
    """)
    (directory / "policy.toml").write_text(f"""
        principals."cert:shop" = {{}}
        principals."token:shop".tokens = ["{run("token create shop.token")}"]
        namespaces.shop = {{ lock = ["cert:shop", "token:shop"], max_locks = 1 }}
    """)
    with subprocess.Popen([BINARY, "serve", "--config", "node.toml"], cwd=directory) as node:
        try:
            admin = "--tls-ca certs/ca.crt --tls-cert certs/ops.crt --tls-key certs/ops.key"
            run(f"init --ignore-peers --endpoints {endpoint} {admin} --timeout 1m")
            run(f"policy apply policy.toml --endpoints {endpoint} {admin} --timeout 1m")
            yield endpoint, directory
        finally:
            node.kill()


@pytest.fixture(autouse=True)
def environment(cluster: tuple[str, Path], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCKSTEP_ENDPOINTS", cluster[0])
    monkeypatch.chdir(cluster[1])


def assert_can_lock(client: Client) -> None:
    with client, client.lock(NAME, timeout=10):
        with pytest.raises(PermissionDeniedError):
            client.lock("/ls/billing/job").acquire()


def test_credentials_from_arguments() -> None:
    ca = Path("certs/ca.crt")
    assert_can_lock(Client(tls=Tls(ca, "certs/shop.crt", "certs/shop.key")))
    assert_can_lock(Client(tls=Tls(ca), token_file="shop.token"))
    assert_can_lock(Client(tls=Tls(ca), token=Path("shop.token").read_text()))


@pytest.mark.parametrize("source", ["certificate", "token file", "token"])
def test_credentials_from_the_environment(source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    variables = {
        "certificate": {"TLS_CERT": "certs/shop.crt", "TLS_KEY": "certs/shop.key"},
        "token file": {"TOKEN_FILE": "shop.token"},
        "token": {"AUTH_TOKEN": Path("shop.token").read_text()},
    }
    for name, value in {"TLS_CA": "certs/ca.crt", **variables[source]}.items():
        monkeypatch.setenv(f"LOCKSTEP_{name}", value)
    assert_can_lock(Client())


def test_key_in_place_of_its_path_is_not_echoed() -> None:
    key = Path("certs/shop.key").read_text()
    with pytest.raises(InvalidRequestError, match="TLS key .* takes the path") as raised:
        Client(tls=Tls("certs/ca.crt", "certs/shop.crt", key))
    assert key.splitlines()[1] not in str(raised.value) + repr(Tls("certs/ca.crt", "certs/shop.crt", key))


def test_token_in_place_of_an_endpoint_is_not_echoed() -> None:
    token = Path("shop.token").read_text().strip()
    with pytest.raises(InvalidRequestError, match="invalid endpoint") as raised:
        Client(token).connect()
    assert token not in str(raised.value)


def test_environment_can_be_ignored(cluster: tuple[str, Path], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCKSTEP_TOKEN_FILE", "shop.token")
    with Client(cluster[0], tls=Tls("certs/ca.crt"), trust_env=False) as client:
        with pytest.raises(PermissionDeniedError):
            client.lock(NAME).acquire()


def test_untrusted_server_is_rejected() -> None:
    with Client(tls=Tls("other/ca.crt"), token_file="shop.token", call_timeout=2) as client:
        with pytest.raises(UnavailableError, match="certificate"):
            client.connect()


def test_quota() -> None:
    with Client(tls=Tls("certs/ca.crt"), token_file="shop.token") as client, client.lock(NAME):
        with pytest.raises(QuotaExceededError, match="max_locks"):
            client.lock("/ls/shop/other").try_acquire()
        with pytest.raises(QuotaExceededError, match="max_locks"):
            client.lock("/ls/shop/other", timeout=0.5).acquire()


@pytest.mark.parametrize("source", ["arguments", "variables"])
def test_forked_child_reads_the_files_of_the_original_directory(
    cluster: tuple[str, Path], source: str
) -> None:
    endpoint, directory = cluster
    arguments = "tls=lockstep.Tls('certs/ca.crt'), token_file='shop.token'" if source == "arguments" else ""
    variables = {"LOCKSTEP_TLS_CA": "certs/ca.crt", "LOCKSTEP_TOKEN_FILE": "shop.token"}
    script = f"""
        import os, sys, lockstep
        client = lockstep.Client("{endpoint}", {arguments})
        os.chdir("other")
        if child := os.fork():
            sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
        client.get("{NAME}")
    """
    command = [sys.executable, "-c", textwrap.dedent(script)]
    subprocess.run(command, cwd=directory, env=variables if source == "variables" else {}, check=True)
