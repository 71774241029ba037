"""A cluster in its post-restore grace period."""

import contextlib
import re

import pytest

from cluster import Cluster, wait_until
from driver import libraries, only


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


# A try in Go always returns the error above.
@only("node", "java", "python", "rust")
def test_try_without_an_error_logs_the_grace_period_once_per_namespace(cluster, start):
    def warnings():
        return re.findall(r"/ls/(\w+)/.*grace period \([1-9].* left\)", worker.log.read_text())

    cluster.operate("end-grace --namespace ended --force")
    cluster.block("/ls/ended/job")
    worker = start()
    for i, name in enumerate(["ended/job", "first/a", "first/b", "first/a", "second/a"]):
        worker.ask(f"try try{i} /ls/{name}", "busy")
    wait_until(lambda: {"first", "second"} <= set(warnings()), "the grace period was not logged")
    assert sorted(warnings()) == ["first", "second"]
