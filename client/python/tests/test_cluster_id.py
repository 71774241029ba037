"""A client with a cluster id uses no other cluster."""

import json
import os
import subprocess

import pytest

from conftest import BINARY, NAME, wait_until
from lockstep import Client, InvalidRequestError, UnavailableError
from lockstep.testing import Server


def cluster_id(server: Server) -> str:
    command = [BINARY, "status", "--json", "--endpoints", server.endpoints]
    return str(json.loads(subprocess.check_output(command))["cluster"])


def test_client_skips_another_cluster(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with Server() as production, Server() as other:
        other_id = cluster_id(other)
        monkeypatch.setenv("LOCKSTEP_CLUSTER_ID", cluster_id(production))
        # A client starts at a random endpoint.
        for _ in range(20):
            with Client([other.endpoints, production.endpoints]) as client, client.lock(NAME):
                production.wait_for(NAME, timeout=0)
        with (
            Client(other.endpoints, call_timeout=1) as client,
            pytest.raises(UnavailableError, match=other_id),
        ):
            client.connect()
        wait_until(lambda: f"{other.endpoints}, which belongs to cluster {other_id}" in caplog.text)
        for client in Client(other.endpoints, cluster_id=other_id), Client(other.endpoints, trust_env=False):
            with client:
                client.connect()


def test_malformed_id_is_refused() -> None:
    with pytest.raises(InvalidRequestError, match="32 hexadecimal digits"):
        Client("db1:7400", cluster_id="production")


def test_capture_drops_the_id(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCKSTEP_CLUSTER_ID", "7" * 32)
    with Client("db1:7400") as client, Server() as server, server.capture():
        client.connect()
        assert "LOCKSTEP_CLUSTER_ID" not in os.environ
