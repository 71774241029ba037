"""A cluster in its post-restore grace period."""

import contextlib
import re

import pytest

from cluster import Cluster
from driver import libraries


@pytest.fixture
def cluster(tmp_path):
    with contextlib.closing(Cluster(tmp_path)) as cluster:
        cluster.create(grace="1h")
        yield cluster


@libraries
def test_busy_error_shows_the_grace_period_until_it_is_ended(cluster, start, name):
    worker = start()
    message = worker.ask(f"acquire a {name} exclusive 300", "busy").text
    assert re.search(r"grace period \([1-9].* left\)", message), message
    cluster.operate(f"end-grace --namespace {name.split('/')[2]} --force")
    worker.ask(f"acquire b {name} exclusive try", "acquired")
