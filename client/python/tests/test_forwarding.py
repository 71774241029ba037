"""Which member a client connects to."""

import re
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from conftest import BINARY, NAME, read_until, wait_until
from lockstep import Client


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[tuple[str, str]]:
    """Yields a follower's endpoint, and the URL of the leader's metrics."""
    command = [BINARY, "dev", "--replicas=3", "--cells=1", "--listen=127.0.0.1:0", f"--data={tmp_path}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            endpoints = read_until(process.stdout, "endpoints: ").split()[1]
            dashboard = read_until(process.stdout, "dashboard: ").split()[1]
            transfer = [BINARY, "transfer-leader", "--to=1", f"--endpoints={endpoints}"]
            wait_until(lambda: subprocess.call(transfer) == 0)
            yield endpoints.split(",")[1], f"{dashboard}/metrics"
        finally:
            process.kill()


def test_client_is_forwarded_unless_it_prefers_the_leader(cluster: tuple[str, str]) -> None:
    follower, metrics = cluster

    def forwarded_clients() -> int:
        with urllib.request.urlopen(metrics) as response:
            return sum(map(int, re.findall(rb"(?m)^lockstep_forwarded_clients\S* (\d+)", response.read())))

    for client, expected in [(Client(follower, prefer_leader=True), 0), (Client(follower), 1)]:
        with client, client.lock(NAME):
            # Long enough to move, and for the metrics to show it.
            time.sleep(4)
            assert forwarded_clients() == expected
