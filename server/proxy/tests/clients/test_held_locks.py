"""Locks that are held through a documented load balancer survive restarts and other tenants' load."""

import contextlib
import http.client
import json
import resource
import ssl
import time
from collections.abc import Iterator

import lockstep_pb2 as pb
import pytest
from balancers import PROGRAMS, SCALE
from deployment import Deployment, free_addresses
from holders import RENEWAL_SECONDS, TTL_SECONDS, locks_held

# The examples are sized for two proxies with the default budget, so this shrinks with their limits.
PROXY_OPTIONS = ("--memory-mib", str(512 // SCALE))
WATCHED = "/ls/mail/inbox"
# More than the default limits of nginx and Envoy allow.
HTTP_WATCHES = 1_100
# gRPC watches then fill the proxies, because they need fewer handshakes. HAProxy allows 100 per connection.
WATCHES_PER_CHANNEL = 100
CHANNELS_MAX = 30


@pytest.fixture(scope="module", autouse=True)
def open_file_limit() -> Iterator[None]:
    """Each watch takes a socket here, and behind nginx also in a proxy."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.fixture
def proxies(deployment: Deployment) -> Iterator[dict[str, str]]:
    """The addresses of two new proxies, by the names of their processes."""
    deployment.leaders()
    proxies = {f"proxy-{address}": address for address in free_addresses(2)}
    with contextlib.ExitStack() as stack:
        for process, address in proxies.items():
            deployment.start_proxy_at(process, address, *PROXY_OPTIONS)
            stack.callback(deployment.kill, process)
        yield proxies


@pytest.fixture(params=PROGRAMS)
def balancer(
    request: pytest.FixtureRequest, deployment: Deployment, proxies: dict[str, str]
) -> Iterator[str]:
    (address,) = free_addresses(1)
    process = deployment.start_balancer(request.param, address, dict(enumerate(proxies.values())))
    yield address
    deployment.kill(process)


def test_rolling_restart_loses_no_lock(
    deployment: Deployment, proxies: dict[str, str], balancer: str, name: str
) -> None:
    with locks_held(deployment, balancer, name):
        time.sleep(RENEWAL_SECONDS)
        for process, address in proxies.items():
            deployment.processes[process].terminate()
            assert deployment.processes[process].wait(30) == 0
            # Long enough for the balancer to find the port closed.
            time.sleep(1)
            deployment.start_proxy_at(process, address, *PROXY_OPTIONS)
            time.sleep(1)
        time.sleep(RENEWAL_SECONDS)


@pytest.mark.parametrize("balancer", ["haproxy"], indirect=True)
def test_haproxy_keeps_using_proxies_that_all_fail_their_probes(
    deployment: Deployment, proxies: dict[str, str], balancer: str, name: str
) -> None:
    for process, address in proxies.items():
        deployment.kill(process)
        deployment.start_proxy_at(process, address, *PROXY_OPTIONS, "--drain-delay", "5m")
    with locks_held(deployment, balancer, name):
        # A draining proxy serves calls but fails its probes, as a busy one can.
        for process in proxies:
            deployment.processes[process].terminate()
        time.sleep(RENEWAL_SECONDS)


def open_http_watches(deployment: Deployment, address: str, stack: contextlib.ExitStack) -> int:
    """Opens each watch on its own connection, until one fails. Returns how many are open."""
    tls = ssl.create_default_context(cafile=deployment.ca)
    headers = {"Authorization": f"Bearer {deployment.mail_token}", "Content-Type": "application/json"}
    for count in range(HTTP_WATCHES):
        connection = http.client.HTTPSConnection(address, timeout=TTL_SECONDS, context=tls)
        stack.callback(connection.close)
        try:
            connection.request("POST", "/v1/watch", json.dumps({"name": WATCHED}), headers)
            if stack.enter_context(connection.getresponse()).status != 200:
                return count
        except OSError:
            return count
    return HTTP_WATCHES


def open_grpc_watches(deployment: Deployment, address: str, stack: contextlib.ExitStack) -> None:
    """Opens watches that share a connection, and waits until each has started or failed."""
    stub = stack.enter_context(deployment.stub(address, deployment.mail_token))
    calls = [stub.Watch(pb.WatchRequest(name=WATCHED), timeout=120) for _ in range(WATCHES_PER_CHANNEL)]
    for call in calls:
        stack.callback(call.cancel)
        call.initial_metadata()


def test_one_tenants_watches_cost_another_no_lock(
    deployment: Deployment, proxies: dict[str, str], balancer: str, name: str
) -> None:
    def are_proxies_full() -> bool:
        return all("raise --memory-mib" in (deployment.directory / f"{it}.log").read_text() for it in proxies)

    # The watches outlast the holders, whose last keep-alives must pass them.
    with contextlib.ExitStack() as watches, locks_held(deployment, balancer, name):
        admitted = open_http_watches(deployment, balancer, watches)
        for _ in range(CHANNELS_MAX):
            open_grpc_watches(deployment, balancer, watches)
            if admitted < HTTP_WATCHES or are_proxies_full():
                break
        time.sleep(RENEWAL_SECONDS)
    assert admitted == HTTP_WATCHES
    assert are_proxies_full(), "the balancer reached its limit before the proxies did"
