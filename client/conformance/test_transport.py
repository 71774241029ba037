"""The transport rules of the HTTP clients. See docs/design/http-clients.md."""

import contextlib
import math
import time

import pytest

from cluster import HOST, PROXIES, PROXY_NAME, wait_until
from driver import HTTP, only
from network import Balancer, Relay, Response
from test_locks import LONG_TTL

SECOND_HOST = HOST.replace("127.0.0.", "127.0.1.")
# None of these has the proxy's `reason`.
FOREIGN_RESPONSES = [
    Response(404),
    Response(410, b'{"status": 410, "detail": "the route was removed"}', "application/problem+json"),
    *map(Response, (400, 401, 403, 302, 200)),
]


@only(*HTTP)
def test_burst_is_paced_and_delays_no_keep_alive_or_release(cluster, start, name):
    cluster.block(name)
    with Relay(cluster) as relay:
        worker = start(PROXY=relay.address)
        fence = worker.acquire("kept", f"{name}-kept")
        worker.acquire("a", f"{name}-released")
        relay.delay = 0.5
        for i in range(200):
            worker.send(f"acquire waiter{i} {name} exclusive forever")
        time.sleep(2)
        worker.send("release a")
        cluster.await_unused(f"{name}-released", timeout=5)
        time.sleep(6)
        worker.expect_held("kept", fence)
        assert relay.delayed_max <= 12, f"{relay.delayed_max} connections were opened at once"
        relay.delay = 0
        cluster.await_waiters(name, 200)


@only("go", "node", "java")
def test_waiters_for_one_lock_do_not_delay_another(cluster, start, name):
    cluster.block(name)
    with Relay(cluster) as relay:
        worker = start(PROXY=relay.address)
        worker.acquire("first", f"{name}-first")
        relay.delay = 0.5
        for i in range(300):
            worker.send(f"acquire waiter{i} {name} exclusive forever")
        time.sleep(2)
        worker.acquire("free", f"{name}-free", wait="try")


@only(*HTTP)
def test_handshake_outlasts_the_call_that_started_it(cluster, start, name):
    with Relay(cluster) as relay:
        relay.delay = 4
        worker = start(ttl=LONG_TTL, PROXY=relay.address)
        ids = iter(range(1000))

        def is_acquired():
            id = f"a{next(ids)}"
            return worker.ask(f"acquire {id} {name}-{id} exclusive 500", "acquired", "busy", "error").kind == "acquired"

        wait_until(is_acquired, "no handshake has finished", 30)


@only(*HTTP)
def test_silent_handshake_does_not_block_later_calls(cluster, start, name):
    with Relay(cluster) as relay:
        relay.delay = 1
        worker = start(ttl=10, PROXY=relay.address)
        worker.send(f"acquire first {name}-first exclusive 500")
        wait_until(lambda: relay.accepted, "no connection was opened")
        relay.silence()
        relay.delay = 0
        worker.expect("first", "acquired", "busy", "error")
        # Well within the 20 s after which the silent handshake ends.
        worker.acquire("a", name, wait="8000")


@only("go", "node")
def test_new_client_with_one_lock_opens_one_connection(cluster, start, name):
    unblock = cluster.block(name)
    with Relay(cluster) as relay:
        worker = start(ttl=10, PROXY=relay.address)
        worker.send(f"acquire a {name} exclusive forever")
        cluster.await_waiter(name)
        unblock()
        worker.expect("a", "acquired")
        # The first keep-alive is due after a third of the TTL.
        time.sleep(4)
        worker.release("a")
        cluster.await_unused(name)
        assert relay.accepted == 1


@only("go", "node")
def test_waiters_share_http2_connections(cluster, start, name):
    cluster.block(name)
    with Relay(cluster) as relay:
        worker = start(ttl=10, PROXY=relay.address)
        for i in range(100):
            worker.send(f"acquire waiter{i} {name} exclusive forever")
        cluster.await_waiters(name, 100)
        assert relay.accepted <= 8, f"the waiters use {relay.accepted} connections"


@only(*HTTP)
def test_tls_balancer_needs_no_http2(cluster, start, name):
    with Balancer(cluster, has_tls=True) as balancer:
        worker = start(ttl=LONG_TTL, PROXY=balancer.address)
        worker.acquire("a", name)
        worker.release("a")
        cluster.await_unused(name)


@only(*HTTP)
def test_silent_connections_are_dropped_together(cluster, start, name):
    unblock = cluster.block(name)
    with Relay(cluster) as relay:
        worker = start(ttl=10, PROXY=relay.address)
        fence = worker.acquire("kept", f"{name}-kept")
        # Concurrent calls fill the pool.
        for i in range(16):
            worker.send(f"acquire a{i} {name} shared forever")
        cluster.await_waiters(name, 16)
        unblock()
        for i in range(16):
            worker.expect(f"a{i}", "acquired")
        for i in range(1, 16):
            worker.send(f"release a{i}")
        for i in range(1, 16):
            worker.expect(f"a{i}", "released")
        relay.silence()
        worker.send("release a0")
        cluster.await_unused(name, timeout=8)
        worker.acquire("b", name)
        time.sleep(10)
        worker.expect_held("kept", fence)


@only(*HTTP)
def test_holder_fails_over_between_the_addresses_of_a_name(cluster, start, name):
    with Relay(cluster) as first, Relay(cluster, PROXIES[1], SECOND_HOST, first.port):
        worker = start(
            ttl=10, files={"/etc/hosts": cluster.publish(HOST, SECOND_HOST)}, PROXY=f"{PROXY_NAME}:{first.port}"
        )
        fence = worker.acquire("a", name)
        for proxy in PROXIES:
            with cluster.frozen(proxy):
                time.sleep(11)
                worker.expect_held("a", fence)


@only("go", "node", "java")
@pytest.mark.parametrize("has_one_name", [False, True], ids=["list", "name"])
def test_clients_spread_unless_they_keep_the_order(cluster, start, name, has_one_name):
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(Relay(cluster))
        if has_one_name:
            second = stack.enter_context(Relay(cluster, host=SECOND_HOST, port=first.port))
            hosts = cluster.publish(HOST, SECOND_HOST)
            settings = {"files": {"/etc/hosts": hosts}, "PROXY": f"{PROXY_NAME}:{first.port}"}
        else:
            second = stack.enter_context(Relay(cluster))
            settings = {"PROXY": f"{first.address},{second.address}"}

        def choose(**options):
            """Returns the relay that a new client dials first."""
            first.first_accepted_at = second.first_accepted_at = math.inf
            worker = start(ttl=LONG_TTL, **settings, **options)
            worker.ask(f"get a {name}", "lock")
            worker.kill()
            return min(first, second, key=lambda relay: relay.first_accepted_at)

        assert all(choose(KEEP_PROXY_ORDER="true") is first for _ in range(6))
        chosen = choose()
        assert any(choose() is not chosen for _ in range(24)), "all clients use the same proxy"


@only("go", "node", "reference")
def test_failure_resolves_the_name_again(cluster, start, name):
    with Relay(cluster) as first, Relay(cluster, PROXIES[1], SECOND_HOST, first.port):
        worker = start(ttl=10, files={"/etc/hosts": cluster.publish(HOST)}, PROXY=f"{PROXY_NAME}:{first.port}")
        fence = worker.acquire("a", name)
        cluster.publish(SECOND_HOST)
        # Go's resolver caches the hosts file for this long.
        time.sleep(5)
        with cluster.frozen(PROXIES[0]):
            time.sleep(11)
            worker.expect_held("a", fence)


@only(*HTTP)
def test_foreign_response_ends_no_session(cluster, start, name):
    with Balancer(cluster) as balancer:
        worker = start(PROXY=balancer.address, TLS_CA=None)
        fence = worker.acquire("a", name)

        def is_answered():
            worker.expect_held("a", fence)
            return not balancer.faults["keep-alive"]

        for response in FOREIGN_RESPONSES:
            balancer.faults["keep-alive"].append(response)
            wait_until(is_answered, "the keep-alives have stopped")
            time.sleep(1.5)
        balancer.faults["get-session"].append(Response(404))
        cluster.operate(f"revoke {name} {fence}")
        worker.expect("a", "revoke-requested")
        worker.expect_held("a", fence)


@only(*HTTP)
@pytest.mark.parametrize("mode", ["exclusive", "lease:60000"])
def test_foreign_response_is_retried(cluster, start, name, mode):
    with Balancer(cluster) as balancer:
        for method in ("open-session", "acquire", "release", "cancel", "acquire-lease", "release-lease"):
            balancer.faults[method] += FOREIGN_RESPONSES
        worker = start(ttl=LONG_TTL, PROXY=balancer.address, TLS_CA=None)
        worker.acquire("a", name, mode, "forever")
        worker.send(f"acquire b {name} {mode} forever")
        cluster.await_waiter(name)
        worker.ask("cancel b", "cancelled")
        worker.release("a")
        cluster.await_unused(name)


@only(*HTTP)
def test_repeated_release_is_no_loss(cluster, start, name):
    with Balancer(cluster) as balancer:
        worker = start(ttl=LONG_TTL, PROXY=balancer.address, TLS_CA=None)
        for status in (502, None):
            for method, mode in (("release", "exclusive"), ("release-lease", "lease:60000")):
                id = f"{method}-{status}"
                worker.acquire(id, name, mode, "forever")
                balancer.faults[method].append(Response(status, is_forwarded=True))
                worker.release(id)
                cluster.await_unused(name)
                assert not balancer.faults[method], f"{method} was not called"


@only(*HTTP)
@pytest.mark.parametrize("mode", ["exclusive", "lease:60000"])
def test_suspended_holder_has_no_fence_until_it_is_confirmed(cluster, start, name, mode):
    worker = start(ttl=LONG_TTL)
    fence = worker.acquire("a", name, mode)
    with cluster.frozen(*PROXIES):
        # To a process, a suspend looks like a step of the wall clock.
        worker.ask("step-clock clock 120000", "stepped")
        worker.expect_no_fence("a")
        time.sleep(1)
        worker.expect_no_fence("a")
        worker.expect_nothing("a", "lost")
    # The next regular keep-alive is due much later.
    wait_until(lambda: worker.fence("a"), "the hold is not confirmed", 8)
    worker.ask("step-clock clock -3600000", "stepped")
    worker.expect_held("a", fence)
    worker.release("a")


@only("go", "node", "java")
@pytest.mark.parametrize(
    "node, has_tls", [("node1", True), ("node1", False), ("dev", False)], ids=["tls", "mixed", "plaintext"]
)
def test_client_port_gets_a_hint_and_is_retried(cluster, start, name, node, has_tls):
    proxy = "proxy1" if has_tls else "dev-proxy"
    settings = {} if has_tls else {"TLS_CA": None, "TOKEN_FILE": None}
    with contextlib.nullcontext() if has_tls else cluster.development_server():
        worker = start(servers=[node], **settings)
        worker.send(f"acquire waiter {name} exclusive forever")
        assert "client port" in worker.ask(f"acquire a {name} exclusive 3000", "error").text
        worker.expect_nothing("waiter")
        start(servers=[node, proxy], KEEP_PROXY_ORDER="true", **settings).acquire("a", name)
