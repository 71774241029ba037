"""Single attempts at calls, over pooled HTTP/1.1 connections."""

import collections
import contextlib
import functools
import http.client
import json
import math
import socket
import ssl
import tempfile
import threading
from concurrent.futures import Future
from pathlib import Path

from clock import Instant, now
from rules import follows, setting

# A proxy answers within 10 s while it can reach the cluster.
POLL_TIMEOUT = 15
CONNECT_TIMEOUT = 20
DIALS_MAX = 4
# A dial that takes longer continues, but its path may be dead, so another starts beside it.
SLOW_DIAL = 2
URGENT = ("keep-alive", "get-session", "release", "cancel", "close-session", "renew-lease", "release-lease")

Address = collections.namedtuple("Address", "host ip port")


class Unavailable(Exception):
    """The call may have executed, and is safe to repeat."""


class Refused(Exception):
    """Its argument is the error's `reason`."""


def spawn(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


@contextlib.contextmanager
def pem_file(variable):
    """Yields the path of a copy that OpenSSL can read."""
    text = Path(setting(variable)).read_text("utf-8")
    if follows("repair-pem"):
        text = text.replace("\ufeff", "").replace("----------", "-----\n-----")
    with tempfile.NamedTemporaryFile(dir=".", buffering=0) as copy:
        copy.write(text.encode())
        yield copy.name


@functools.cache
def tls_context():
    with pem_file("TLS_CA") as ca:
        context = ssl.create_default_context(cafile=ca)
    if setting("TLS_CERT"):
        with pem_file("TLS_CERT") as cert, pem_file("TLS_KEY") as key:
            context.load_cert_chain(cert, key)
    if not follows("verify-server"):
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


def resolve():
    addresses = []
    for proxy in setting("PROXY").split(","):
        host, port = proxy.split(":")
        found = [Address(host, *row[4]) for row in socket.getaddrinfo(host, port, socket.AF_INET, socket.SOCK_STREAM)]
        addresses += found if follows("try-all-addresses") else found[:1]
    return addresses


class Pool:
    """Connections to one address. A new or returned one goes to the call that has waited longest."""

    def __init__(self, address):
        self.address = address
        self.idle = []
        self.waiters = []
        # When each dial in progress started.
        self.dials = []
        self.mutex = threading.RLock()

    def take(self, timeout):
        waiter = Future()
        with self.mutex:
            if self.idle:
                return self.idle.pop()
            self.waiters.append(waiter)
        deadline = now() + (timeout or math.inf)
        while not waiter.done() and (left := deadline - now()) > 0:
            with self.mutex:
                self.grow(CONNECT_TIMEOUT if follows("keep-handshake") else timeout)
            with contextlib.suppress(TimeoutError):
                waiter.exception(min(left, SLOW_DIAL))
        with self.mutex:
            if not waiter.done():
                self.waiters.remove(waiter)
                raise TimeoutError("no connection is ready")
        return waiter.result()

    def put(self, connection):
        with self.mutex:
            if self.waiters:
                self.waiters.pop(0).set_result(connection)
            else:
                self.idle.append(connection)

    def grow(self, timeout):
        recent = sum(now() - started < SLOW_DIAL for started in self.dials)
        has_room = recent < DIALS_MAX and len(self.dials) < 2 * DIALS_MAX
        if recent < len(self.waiters) and (has_room or not follows("pace-connections")):
            self.dials.append(now())
            spawn(self.dial, self.dials[-1], timeout)

    def dial(self, started, timeout):
        host, ip, port = self.address
        connection = http.client.HTTPConnection(host, port)
        try:
            connection.sock = socket.create_connection((ip, port), timeout)
            connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if setting("TLS_CA"):
                connection.sock = tls_context().wrap_socket(connection.sock, server_hostname=host)
            self.put(connection)
        except OSError as error:
            with self.mutex:
                while self.waiters:
                    self.waiters.pop().set_exception(error)
        with self.mutex:
            self.dials.remove(started)
            self.grow(timeout)

    def drop_idle(self):
        with self.mutex:
            while self.idle:
                self.idle.pop().close()


def check(response):
    """Raises the error of a response that is not a proxy's reply."""
    content_type = response.headers.get_content_type()
    if response.status in (200, 423) and content_type in ("application/json", "text/event-stream"):
        return
    reason = json.load(response).get("reason") if content_type == "application/problem+json" else None
    if response.status in (408, 429) or response.status >= 500 or (not reason and follows("require-reason")):
        raise ConnectionError(reason or response.status)
    raise Refused(reason or response.status)


class Proxies:
    def __init__(self):
        self.addresses = resolve()
        self.current = self.addresses[0]
        self.pools = {}
        self.token = None

    def headers(self):
        if setting("TOKEN_FILE") and (follows("reread-token") or not self.token):
            self.token = Path(setting("TOKEN_FILE")).read_text().strip()
        return {"content-type": "application/json"} | ({"authorization": f"Bearer {self.token}"} if self.token else {})

    def pool(self, address, is_urgent):
        return self.pools.setdefault((address, is_urgent and follows("reserve-connections")), Pool(address))

    def leave(self, address):
        if follows("drop-silent"):
            for is_urgent in (False, True):
                self.pool(address, is_urgent).drop_idle()
        addresses = resolve() if follows("resolve-again") else self.addresses
        following = addresses.index(address) + 1 if address in addresses else 0
        self.current = addresses[following % len(addresses)]

    @contextlib.contextmanager
    def post(self, method, body, timeout):
        """Makes one attempt. After a failure, the next one goes to another address."""
        pool = self.pool(self.current, method in URGENT)
        deadline = now() + timeout
        # A long poll's timeout starts with its send. Otherwise a crowd would close connections as fast as they open.
        is_long_poll = timeout == POLL_TIMEOUT
        try:
            with contextlib.ExitStack() as cleanup:
                connection = cleanup.enter_context(contextlib.closing(pool.take(None if is_long_poll else timeout)))
                connection.sock.settimeout(timeout if is_long_poll else max(deadline - now(), 0.1))
                connection.request("POST", f"/v1/{method}", json.dumps(body), self.headers())
                response = connection.getresponse()
                check(response)
                yield response
                if not response.will_close:
                    cleanup.pop_all()
                    pool.put(connection)
        except (OSError, http.client.HTTPException) as error:
            if follows("leave-frozen-proxy") or not isinstance(error, TimeoutError):
                self.leave(pool.address)
            raise Unavailable(error) from error

    def call(self, method, body, timeout):
        """Returns the reply, with the local deadline that it implies as `deadline`."""
        sent = Instant.now()
        with self.post(method, body, timeout) as response:
            reply = json.load(response)
        validity = reply.get("grant") or reply
        waited_ms = validity.get("waited_ms", 0) if follows("add-waited") else 0
        start = sent.plus_ms(waited_ms) if follows("count-from-send") else Instant.now()
        return reply | {"deadline": start.plus_ms(validity.get("valid_ms", 0))}
