"""A cluster in its post-restore grace period."""

import contextlib
import re
import subprocess

import pytest

from cluster import DOCS, Cluster, clean_environment, wait_until
from driver import libraries, only
from network import Balancer, Response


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


@only("node", "java")
def test_failed_try_logs_the_grace_period_without_a_second_request(cluster, start):
    cluster.operate("end-grace --namespace ended --force")
    cluster.block("/ls/ended/job")
    with Balancer(cluster) as balancer:
        worker = start(PROXY=balancer.address, TLS_CA=None)
        for i, name in enumerate(["ended/job", "first/a", "first/b"]):
            worker.ask(f"try try{i} /ls/{name}", "busy")
        # Closing the client completes its background requests and its log.
        worker.process.stdin.close()
        assert worker.process.wait(20) == 0
        assert balancer.requests["get-lock"] == 0
    assert re.findall(r"(/ls/\S+) .*grace period \(3\d{3} s left\)", worker.log.read_text()) == ["/ls/first/a"]


@only("go", "node", "java")
def test_busy_error_shows_the_grace_period_if_its_holders_cannot_be_read(cluster, start, name):
    with Balancer(cluster) as balancer:
        balancer.faults["get-lock"] += [Response(502)] * 1000
        worker = start(PROXY=balancer.address, TLS_CA=None)
        for id, mode in (("lock", "exclusive"), ("lease", "lease:60000")):
            message = worker.ask(f"acquire {id} {name} {mode} try", "busy").text
            assert re.search(r"grace period \((3\d{3} s|5\dm\d+s|1h0m0s) left\)", message), message


def test_with_lock_reports_the_grace_period_without_a_second_request(cluster, name):
    with Balancer(cluster) as balancer:
        settings = {"LOCKSTEP_PROXY": balancer.address, "LOCKSTEP_TOKEN_FILE": cluster.directory / "app.token"}
        command = [DOCS.parent / "client/shell/with-lock", name, "--try", "true"]
        result = subprocess.run(command, env=clean_environment() | settings, capture_output=True, text=True, timeout=30)
        assert result.returncode == 75 and "grace period" in result.stderr, result.stderr
        assert balancer.requests["get-lock"] == 0
