"""Fixtures of the conformance suite. Run it with `.ci/conformance`, which builds the workers."""

import contextlib
import secrets

import pytest

from cluster import LEADER, Cluster
from driver import LANGUAGES, Workers
from pool import Pool
from postgres import started_postgres


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory):
    """Each pytest-xdist process has its own cluster, so a fault affects only the test that causes it."""
    with contextlib.closing(Cluster(tmp_path_factory.mktemp("cluster"))) as cluster:
        cluster.create()
        yield cluster


@pytest.fixture
def cluster(shared_cluster):
    shared_cluster.await_health()
    shared_cluster.transfer_leadership(LEADER)
    return shared_cluster


@pytest.fixture
def documented_cluster(tmp_path):
    """A cluster for one test, with the policy that the guides recommend."""
    with contextlib.closing(Cluster(tmp_path)) as cluster:
        cluster.create()
        cluster.apply_documented_policy()
        cluster.await_health()
        yield cluster


@pytest.fixture(params=[*LANGUAGES, "reference"])
def start(request, cluster):
    """Starts a worker in the language under test."""
    with Workers(cluster, request.param) as workers:
        yield workers


@pytest.fixture
def name():
    """A lock in a namespace that no other test uses."""
    return f"/ls/test-{secrets.token_hex(6)}/job"


@pytest.fixture
def pool(cluster, name):
    return Pool(cluster, name)


@pytest.fixture
def database(tmp_path):
    with started_postgres(tmp_path / "postgres") as database:
        yield database


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.skipped:
        report.outcome = "failed"
        report.longrepr = f"conformance tests must not be skipped: {report.longrepr}"
    return report
