"""The documented load balancers, whose timeouts are those that users get."""

import contextlib
import json
import queue
import secrets
import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import lockstep_pb2 as pb
import pytest
import requests
from balancers import PROGRAMS
from deployment import HOST, IDS, free_addresses, wait_until

# The balancers time out after 60 s, and a proxy closes an idle connection within 120 s.
QUIET_SECONDS = 125


@pytest.fixture(scope="module")
def addresses(deployment):
    deployment.leaders()
    addresses = dict(zip(PROGRAMS, free_addresses(len(PROGRAMS))))
    with contextlib.ExitStack() as stack:
        for program, address in addresses.items():
            stack.callback(deployment.kill, deployment.start_balancer(program, address))
        yield addresses


@contextlib.contextmanager
def http_caller(deployment, address):
    with requests.Session() as http:
        http.trust_env, http.verify = False, str(deployment.ca)
        http.headers["Authorization"] = f"Bearer {deployment.token}"
        yield lambda method, **body: http.post(
            f"https://{address}/v1/{method}", json=body, stream=method == "watch", timeout=30
        )


def open_session(stub):
    return stub.OpenSession(pb.OpenSessionRequest(namespace="shop", ttl_ms=60_000), timeout=30).session


def grpc_watch(deployment, address, name):
    with deployment.stub(address) as stub:
        cursors = []
        for batch in stub.Watch(pb.WatchRequest(name=name), timeout=QUIET_SECONDS + 60):
            if batch.changes:
                break
            assert batch.cursor and batch.resync == (cursors == [])
            cursors.append(batch.cursor)
        resumed = stub.Watch(pb.WatchRequest(name=name, cursor=cursors[-1]), timeout=30)
        assert next(it for it in resumed if it.changes).changes[0] == batch.changes[0]


def http_watch(deployment, address, name):
    with http_caller(deployment, address) as post, post("watch", name=name) as response:
        events = (line for line in response.iter_lines(None) if line.startswith(b"data: "))
        assert any(json.loads(event.removeprefix(b"data: "))["changes"] for event in events)


def http_long_poll(deployment, address, name):
    lease = {"name": f"{name}/busy", "key": secrets.token_hex(), "ttl_ms": 60_000, "wait_ms": 240_000}
    with http_caller(deployment, address) as post:
        while (reply := post("acquire-lease", mode="MODE_SHARED", **lease)).status_code == 423:
            assert reply.json()["outcome"] == "OUTCOME_QUEUED"
        reply.raise_for_status()


def keep_alive_stream(deployment, address, name):
    with deployment.stub(address) as stub:
        session, outgoing = open_session(stub), queue.SimpleQueue()
        replies = stub.KeepAliveStream(iter(outgoing.get, None), timeout=QUIET_SECONDS + 60)
        try:
            # The longest interval that a session can have.
            for sequence in range(QUIET_SECONDS // 20 + 1):
                time.sleep(20 if sequence else 0)
                outgoing.put(pb.KeepAliveStreamRequest(session=session, sequence=sequence))
                assert next(replies).valid_ms > 0
        finally:
            outgoing.put(None)


def idle_connections(deployment, address, name):
    with deployment.stub(address) as stub:
        for pause in (0, QUIET_SECONDS):
            time.sleep(pause)
            for _ in IDS:
                stub.GetLock(pb.GetLockRequest(name=name), timeout=30)


def test_quiet_calls_outlast_the_timeouts(deployment, addresses, name):
    """Runs all cases at once, because each takes two minutes."""
    cases = [grpc_watch, http_watch, http_long_poll, keep_alive_stream]
    with contextlib.ExitStack() as stack:
        # These balancers carry nothing else, so their connections to the proxies become idle.
        unused = dict(zip(PROGRAMS, free_addresses(len(PROGRAMS))))
        for program, address in unused.items():
            stack.callback(deployment.kill, deployment.start_balancer(program, address))
        pool, futures = stack.enter_context(ThreadPoolExecutor(32)), {}
        with deployment.admin.lock(f"{name}/busy"):
            for program in PROGRAMS:
                futures[program, "idle"] = pool.submit(idle_connections, deployment, unused[program], name)
                for case in cases:
                    futures[program, case.__name__] = pool.submit(case, deployment, addresses[program], name)
            time.sleep(QUIET_SECONDS)
        deployment.admin.lock(name).acquire().release()
        errors = {case: error for case, future in futures.items() if (error := future.exception(60))}
    assert not errors, "\n".join(f"{case}: {error!r}" for case, error in errors.items())


@pytest.mark.parametrize("program", PROGRAMS)
def test_keep_alive_stream_has_no_size_limit(deployment, addresses, program):
    with deployment.stub(addresses[program]) as stub:
        session, outgoing = open_session(stub), queue.SimpleQueue()
        replies = stub.KeepAliveStream(iter(outgoing.get, None), timeout=60)
        try:
            # Invalid handles are the quickest way to exceed 1 MiB.
            for _ in range(80):
                outgoing.put(pb.KeepAliveStreamRequest(session="x" * 15_000))
                assert next(replies).error.reason == "INVALID"
            outgoing.put(pb.KeepAliveStreamRequest(session=session))
            assert next(replies).valid_ms > 0
        finally:
            outgoing.put(None)


class Relay:
    """Forwards TCP connections to a proxy."""

    def __init__(self, proxy):
        self._proxy_port = int(proxy.rpartition(":")[2])
        self._listener = socket.create_server((HOST, 0))
        self.sockets = []
        self.address = f"{HOST}:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                balancer, _ = self._listener.accept()
                proxy = socket.create_connection((HOST, self._proxy_port))
                self.sockets += [balancer, proxy]
                for ends in ((balancer, proxy), (proxy, balancer)):
                    threading.Thread(target=self._copy, args=ends, daemon=True).start()

    @staticmethod
    def _copy(source, sink):
        with contextlib.suppress(OSError):
            while data := source.recv(65_536):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    def close(self):
        sockets = [self._listener, *self.sockets]
        cut(sockets)
        for it in sockets:
            it.close()


def cut(sockets):
    for it in sockets:
        with contextlib.suppress(OSError):
            it.shutdown(socket.SHUT_RDWR)


@pytest.mark.parametrize("program", PROGRAMS)
def test_sent_request_is_not_repeated(deployment, program, name):
    deployment.leaders()
    with contextlib.ExitStack() as stack:
        relays = {i: stack.enter_context(contextlib.closing(Relay(deployment.proxies[i]))) for i in IDS}
        (address,) = free_addresses(1)
        balancer = deployment.start_balancer(program, address, {i: it.address for i, it in relays.items()})
        stack.callback(deployment.kill, balancer)
        stack.enter_context(deployment.admin.lock(name))
        body = json.dumps({"name": name, "key": secrets.token_hex(), "ttl_ms": 1_000, "wait_ms": 60_000})
        tls = ssl.create_default_context(cafile=deployment.ca)
        connection = socket.create_connection((HOST, int(address.rpartition(":")[2])), timeout=30)
        caller = stack.enter_context(tls.wrap_socket(connection, server_hostname=HOST))
        # One write, because nginx does not keep a body that arrives after its headers, and so could not repeat it.
        caller.sendall(
            f"POST /v1/acquire-lease HTTP/1.1\r\nHost: {address}\r\nAuthorization: Bearer {deployment.token}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        wait_until(lambda: deployment.admin.get(name).waiter_count == 1)
        # List them first, to spare the connection of a second copy.
        cut([connection for relay in relays.values() for connection in relay.sockets])
        # A proxy would answer a second copy with 423. HAProxy may close the connection instead of answering.
        with contextlib.suppress(ConnectionResetError):
            assert caller.recv(len("HTTP/1.1 5")) in (b"HTTP/1.1 5", b"")


def test_probes_take_a_stopping_proxy_out_of_rotation(deployment, addresses):
    def is_avoided(address):
        # A stopping proxy fails only its probes, so their status shows which proxy replied.
        with requests.Session() as http:
            http.trust_env, http.verify = False, str(deployment.ca)
            return all(http.get(f"https://{address}/readyz", timeout=30).ok for _ in range(2 * len(IDS)))

    deployment.kill("proxy1")
    deployment.start_proxy(1, "--drain-delay", "1m")
    try:
        # Let the balancers see that it is up again.
        time.sleep(3)
        deployment.processes["proxy1"].terminate()
        wait_until(lambda: not is_avoided(deployment.proxies[1]))
        wait_until(lambda: all(is_avoided(addresses[program]) for program in ("haproxy", "traefik", "envoy")))
        assert deployment.processes["proxy1"].poll() is None
        deployment.kill("proxy1")
        assert is_avoided(addresses["nginx"])
    finally:
        deployment.kill("proxy1")
        deployment.start_proxy(1)
