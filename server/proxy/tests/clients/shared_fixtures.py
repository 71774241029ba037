"""Fixtures for the tests here and in client/shell/tests. Run those with `.ci/proxy`, which loads this plugin."""

import contextlib

import pytest
from deployment import Deployment


@pytest.fixture(scope="session")
def deployment(tmp_path_factory):
    with contextlib.closing(Deployment(tmp_path_factory.mktemp("deployment"))) as deployment:
        deployment.start()
        yield deployment


@pytest.fixture
def name(request):
    """A lock that no other test uses."""
    return "/ls/shop/" + "".join(letter if letter.isalnum() else "-" for letter in request.node.name)
