#!/usr/bin/env python3
"""The conformance test of docs/reference/protocol.md. Applications should use the package in docs/guide/python.md instead.

    with Session("db1:7400,db2:7400,db3:7400", "/ls/shop/report") as session:
        with session.acquire("/ls/shop/report", wait=30) as hold:
            for row in rows:
                write(row, fence=hold.fence)  # raises Lost once the lock can no longer be trusted

Numbers in parentheses are sections of docs/reference/protocol.md. Each session has a background thread that owns the
connection and sends keep-alives. Other threads submit a `Call` and wait for its final reply.

For TLS, set LOCKSTEP_TLS_CA, and LOCKSTEP_TLS_CERT and LOCKSTEP_TLS_KEY for a client certificate (docs/ops/tls.md).

Limitations: a session belongs to one cell, does not follow a namespace move (7.4), and can wait for only a few dozen locks at once (7.3). Hold options
(4.7) are not offered, and only a `Lease` reports release requests.
"""

import argparse
import contextlib
import ipaddress
import math
import os
import random
import re
import select
import signal
import socket
import ssl
import struct
import sys
import threading
import time
import zlib
from dataclasses import dataclass

HELLO, OPEN_SESSION, ATTACH_SESSIONS, KEEP_ALIVE, CLOSE_SESSION = 0x0001, 0x0101, 0x0102, 0x0103, 0x0104
ACQUIRE, CANCEL, RELEASE, GET_LOCK, GET_SESSION, WATCH = 0x0110, 0x0111, 0x0112, 0x0121, 0x0123, 0x0130
EVENT = 0x0180
ACQUIRE_LEASE, RENEW_LEASE, RELEASE_LEASE = 0x0116, 0x0117, 0x0118

OK, QUEUED, TIMED_OUT, LOST, SESSION_EXPIRED, SESSION_UNKNOWN = 0, 1, 2, 4, 8, 9
NOT_ATTACHED, NOT_LEADER, SHUTTING_DOWN, UNAUTHENTICATED, NOT_HOSTED = 10, 11, 21, 24, 27
DONE = {0, 1, 2, 4, 5, 6, 20}  # the request was processed (5)
PERMANENT = {3, 7, 8, 9, 12, 16, 17, 18, 22, 24}  # never retry; all remaining statuses are retryable
REASONS = dict(enumerate("released cancelled expired closed revoked max-hold restored".split()))

EXCLUSIVE, SHARED = 1, 0
FRAME_VERSION, PROTOCOL = 2, 1
FRAME_BYTES_MAX = 1_048_576  # excluding the length and checksum (8)
WAIT_MS_MAX = 86_400_000
REPLY_GRACE = 1.0  # seconds to wait for the reply after a wait has timed out
JEOPARDY_TIMEOUT = 45.0  # seconds in jeopardy before the session is considered lost (7.1)


class Lost(Exception):
    """The lock or its session was lost."""


class Rejected(Exception):
    """The cell rejected a request. Retrying will not help."""


class Retryable(ConnectionError):
    """A request failed temporarily. Retry it after `backoff` seconds."""

    backoff = 0.0


def clock():
    """Monotonic time in seconds, including time spent suspended (7.1)."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


# Encoding (1, 2).

INTEGER_BYTES = {"bool": 1, "u8": 1, "u16": 2, "u32": 4, "u64": 8}


def pack(layout, *values):
    """Encodes fields. `layout` lists their protocol types, for example "u64 bool text"."""
    out = b""
    for kind, value in zip(layout.split(), values, strict=True):
        if kind in INTEGER_BYTES:
            out += int(value).to_bytes(INTEGER_BYTES[kind], "little")
        elif kind == "id16":
            out += value
        else:  # text or bytes
            value = value.encode() if isinstance(value, str) else value
            out += len(value).to_bytes(2, "little") + value
    return out


class Body:
    """The body of a frame, read field by field."""

    def __init__(self, buffer):
        self.buffer, self.offset = buffer, 0

    def take(self, count):
        self.offset += count
        if self.offset > len(self.buffer):
            raise ConnectionError("truncated frame")
        return self.buffer[self.offset - count : self.offset]

    def read(self, layout):
        """Decodes the next fields. Returns a list, or the value itself for a single field."""
        values = []
        for kind in layout.split():
            if kind in INTEGER_BYTES:
                values.append(int.from_bytes(self.take(INTEGER_BYTES[kind]), "little"))
            elif kind == "id16":
                values.append(self.take(16))
            else:
                value = self.take(self.read("u16"))
                values.append(value.decode() if kind == "text" else value)
        return values if len(values) > 1 else values[0]

    def rows(self, layout):
        return [self.read(layout) for _ in range(self.read("u16"))]


# Connections and leader discovery (3, 5, 7.4).


def start_tls(plain, host):
    """Performs the TLS handshake (3). Reads the files each time, so that they can be rotated."""
    context = ssl.create_default_context(cafile=os.environ["LOCKSTEP_TLS_CA"])
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    if os.environ.get("LOCKSTEP_TLS_CERT"):
        context.load_cert_chain(os.environ["LOCKSTEP_TLS_CERT"], os.environ.get("LOCKSTEP_TLS_KEY") or None)
    secure = context.wrap_socket(plain, server_hostname=os.environ.get("LOCKSTEP_TLS_SERVER_NAME") or host)
    names = [name for kind, name in secure.getpeercert().get("subjectAltName", ()) if kind in ("URI", "DNS")]
    if uris := [name for name in names if name.startswith("lockstep://")]:
        cluster = re.escape(os.environ.get("LOCKSTEP_TLS_CLUSTER", "")) or "[^/]+"
        is_node = len(uris) == 1 and re.fullmatch(f"lockstep://{cluster}/node/[^/]+", uris[0])
    else:
        patterns = re.escape(os.environ.get("LOCKSTEP_TLS_NODE_NAMES", "")).replace(r"\*", "[^./*]+")
        is_node = patterns and any(re.fullmatch(patterns.replace(",", "|"), name) for name in names)
    if not is_node:
        secure.close()
        raise ConnectionError(f"{host} did not present a node certificate of this cluster: {names}")
    return secure


class Connection:
    """A connection to one member for one cell. The constructor performs the handshake."""

    def __init__(self, address, cell, cluster, timeout, was_accepted=False):
        host, port = address.rsplit(":", 1)
        self.cell, self.correlation, self.received, self.poll = cell, 0, b"", select.poll()
        self.socket = socket.create_connection((host.strip("[]"), int(port)), timeout)
        try:
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if os.environ.get("LOCKSTEP_TLS_CA"):
                self.socket = start_tls(self.socket, host.strip("[]"))
            self.poll.register(self.socket, select.POLLIN)
            hello = pack("u16 u16 id16 u8", PROTOCOL, PROTOCOL, cluster, 0) + pack("bytes", bearer_token(self.socket))
            status, reply = self.request(HELLO, hello, timeout)
            detail, _, self.node, self.cluster = reply.read("text u16 u16 id16")
            self.is_hosted = status == OK  # otherwise, the node only names the cell's members
            if status not in (OK, NOT_HOSTED):
                is_final = status == UNAUTHENTICATED and not was_accepted  # later, held locks outlast it
                raise (Rejected if is_final else ConnectionError)(f"{address} rejected the handshake: {detail}")
            reply.read("id16 u32 u32")  # incarnation, minimum and maximum TTL
            self.leader, self.leader_address, self.cells = reply.read("u16 text u16")
            reply.read("u32 u32 u32")  # heartbeat interval and election timeouts
            self.members = reply.rows("text")
            self.epoch, self.bootstrap = reply.read("u16 id16")
        except BaseException:
            self.close()
            raise

    def close(self):
        self.socket.close()

    def send(self, kind, body):
        """Sends a request and returns its correlation id."""
        self.correlation += 1
        frame = struct.pack("<HHHHQ", kind, 0, self.cell, FRAME_VERSION, self.correlation) + body
        self.socket.sendall(struct.pack("<II", len(frame), zlib.crc32(frame)) + frame)
        return self.correlation

    def receive(self, timeout):
        """Returns the next (kind, correlation id, body), or None on a timeout or wake-up."""
        until = clock() + timeout
        while True:
            length, checksum = struct.unpack("<II", self.received[:8].ljust(8, b"\xff"))
            if len(self.received) >= 8 and not 16 <= length <= FRAME_BYTES_MAX:
                raise ConnectionError(f"invalid frame length {length}")
            if len(self.received) >= 8 + length:
                frame, self.received = self.received[8 : 8 + length], self.received[8 + length :]
                kind, flags, _, version, correlation = struct.unpack_from("<HHHHQ", frame)
                if zlib.crc32(frame) != checksum or version != FRAME_VERSION or flags != 0:
                    raise ConnectionError("invalid frame checksum or header")
                return kind, correlation, Body(frame[16:])
            ready = self.poll.poll(math.ceil(max(0, until - clock()) * 1000))
            if self.socket.fileno() not in [file for file, _ in ready]:
                return None
            received = self.socket.recv(65_536)  # more than a TLS record, so that `poll` misses no data
            if not received:
                raise ConnectionError("connection closed by the member")
            self.received += received

    def request(self, kind, body, timeout):
        """Sends a request and returns the reply's status and body. No other request may be in flight."""
        sent, until = self.send(kind, body), clock() + timeout
        while frame := self.receive(until - clock()):
            if frame[1] == sent:
                return frame[2].read("u8"), frame[2]
        raise TimeoutError("request timed out")


def bearer_token(stream):
    """Returns the token from LOCKSTEP_TOKEN_FILE or LOCKSTEP_AUTH_TOKEN, or "" (docs/ops/security.md)."""
    token = os.environ.get("LOCKSTEP_AUTH_TOKEN", "")
    if path := os.environ.get("LOCKSTEP_TOKEN_FILE"):
        with open(path) as file:
            token = file.read()
    if token and not hasattr(stream, "cipher") and not ipaddress.ip_address(stream.getpeername()[0]).is_loopback:
        raise Rejected("refusing to send a token without TLS")
    return token.strip()


class Members:
    """The members of the cell that owns a name, and the order in which to try them."""

    def __init__(self, endpoints, name):
        parts = name.split("/")
        if parts[:2] != ["", "ls"] or len(parts) < 4:
            raise Rejected(f"{name!r} is not of the form /ls/<namespace>/<name>")
        self.namespace, self.cell, self.cluster = parts[2], None, bytes(16)
        self.epoch, self.bootstrap, self.was_accepted = -1, None, False
        self.seeds, self.known = endpoints.split(","), []
        self.hint, self.last = "", ""  # the reported leader, and the last address tried
        self.mark_healthy()

    def mark_healthy(self):
        """Marks the current member as healthy. If it fails, the others are tried first, without delay."""
        self.tried, self.backoff = {self.last}, 0.02
        self.timeouts = {}  # by address, for those whose handshake has timed out

    def connect(self, timeout, to_leader=True):
        """Connects to the next member. After an OSError, call it again.

        The reported leader comes first. Each member is tried once per round, with exponential backoff between rounds,
        so stale leader hints cannot cause a busy loop. Once members are known, a round includes only one other seed,
        because the seeds may belong to a node group that is down.
        """
        others = [seed for seed in self.seeds if seed not in self.known]
        candidates = dict.fromkeys([self.hint, *self.known, *(others[:1] if self.known else others)])
        left = [address for address in candidates if address and address not in self.tried]
        if not left:
            time.sleep(self.backoff * random.uniform(0.5, 1))
            self.tried, self.backoff = set(), min(2 * self.backoff, 1.0)
            self.seeds.sort(key=lambda seed: seed in others[:1])  # the next round tries another
            left = [address for address in candidates if address]
        address, self.last, self.hint = left[0], left[0], ""
        self.tried.add(address)
        timeout = self.timeouts.get(address, timeout)
        try:
            connection = Connection(address, self.cell or 0, self.cluster, timeout, self.was_accepted)
        except TimeoutError:  # the member may only have a long queue of handshakes (7.4)
            self.timeouts[address] = min(2 * timeout, 20.0)
            raise
        if self.cell is None:  # routing needs the cell count from the first handshake
            self.cell = zlib.crc32(self.namespace.encode()) % connection.cells
            connection.close()
            connection = Connection(address, self.cell, connection.cluster, timeout)
        if any(connection.bootstrap):
            if connection.bootstrap != self.bootstrap and connection.epoch <= self.epoch:
                connection.close()
                raise ConnectionError(f"{address} was recreated or restored with an old epoch, so its fences went back")
            self.epoch, self.bootstrap = max(self.epoch, connection.epoch), connection.bootstrap
        self.known, self.cluster = connection.members or self.known, connection.cluster
        if not connection.is_hosted:
            connection.close()
            raise ConnectionError(f"{address} does not host cell {self.cell}")
        self.was_accepted = True
        if to_leader and connection.leader != connection.node:
            connection.close()
            self.hint = connection.leader_address
            raise ConnectionError(f"{address} is not the leader (leader: {self.hint or 'unknown'})")
        return connection

    def check(self, status, reply):
        """Raises Rejected or Retryable if the reply is a rejection (4)."""
        if status in DONE:
            return
        retry_after_ms, _, leader_address, _, detail = reply.read("u32 u16 text u16 text")
        if status in PERMANENT:
            raise Rejected(f"rejected with status {status}: {detail}")
        self.hint = leader_address or self.hint
        error = Retryable(f"temporary failure, status {status}: {detail}")
        error.backoff = max(retry_after_ms, 20) / 1000
        raise error


# Sessions and locks (4.1, 4.2, 7).


class Hold:
    """A held lock. Call `release`, or use it as a context manager."""

    def __init__(self, session, name):
        self.session, self.name = session, name
        self.acquire_id, self.token, self._fence = None, None, None
        self.slot = None  # semaphore slot; the resource keeps one fence per slot
        self.ended = "not granted yet"  # the reason that the lock is not held, or None

    def loss_reason(self):
        """Returns the reason that the lock was lost, or None while it is held. A reported loss is permanent."""
        if reason := self.session.loss_reason():
            self.session.release(self, reason, wait=False)  # in case the session recovers
        return self.ended

    @property
    def fence(self):
        """The fence to send with every write to the resource. Raises Lost if the lock may have been lost."""
        if reason := self.loss_reason():
            raise Lost(f"{self.name} was lost: {reason}")
        return self._fence

    def wait(self):
        """Blocks until the lock is lost, and returns the reason."""
        with self.session.changed:
            while not (reason := self.loss_reason()):
                # Recheck every second, because this timeout does not count time spent suspended.
                self.session.changed.wait(min(1, max(0, self.session.deadline - clock())))
        return reason

    def release(self):
        self.session.release(self)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.release()


class Call:
    """A request that is waiting for its final reply."""

    def __init__(self, kind, body, hold=None):
        self.kind, self.body = kind, body  # `body` is a function, called for each attempt
        self.hold = hold  # the affected hold; for GET_SESSION, the acquire ids to verify
        self.request_id, self.seen = None, ()  # for mutations: the id, and the outcomes it acknowledges
        self.due, self.backoff = 0.0, 0.05  # time of the next attempt; infinite while in flight
        self.status, self.rejected = None, None  # set by the final reply


class Session:
    """A session for locks in the namespace of `name`. It expires `ttl` seconds after its last keep-alive.

    Raises Lost when no leader is found within `timeout` seconds.
    """

    def __init__(self, endpoints, name, ttl=10.0, timeout=10.0):
        self.members, self.ttl, self.nonce = Members(endpoints, name), ttl, os.urandom(16)
        self.id, self.next_request_id = None, None
        self.deadline = clock()  # end of the lease; there is none yet
        self.jeopardy_deadline = clock() + timeout
        self.ended = None  # the reason that the session ended, or None
        self.calls, self.seen, self.holds = [], set(), {}  # `holds` is keyed by acquire id
        self.changed = threading.Condition()  # guards the fields above and signals changes
        self.wake_reader, self.wake_writer = socket.socketpair()  # wakes the background thread
        self.wake_writer.setblocking(False)
        threading.Thread(target=self._run, name="lockstep", daemon=True).start()
        with self.changed:
            self.changed.wait_for(lambda: self.id or self.ended)
        if self.ended:
            raise Lost(self.ended)

    def loss_reason(self):
        """Returns the reason that the session's locks are currently unsafe, or None."""
        return self.ended or (None if clock() < self.deadline else "the lease was not renewed in time")

    def acquire(self, name, wait=None, mode=EXCLUSIVE, value=""):
        """Acquires a lock and publishes `value`. Raises TimeoutError if it is not granted within `wait` seconds.

        `mode` is EXCLUSIVE, SHARED, or the number of permits of a semaphore.
        If the cell is unresponsive, the call takes up to REPLY_GRACE longer than `wait`.
        """
        until = math.inf if wait is None else clock() + wait

        def body():
            wait_ms = math.ceil(min(WAIT_MS_MAX, max(0, until - clock()) * 1000))  # the remaining time
            return pack("u16 u32 u32 u32 u32 text bytes", mode, wait_ms, 0, 0, 0, name, value)

        def remaining():
            return None if wait is None else until + REPLY_GRACE - clock()

        try:  # validate here: an exception in the background thread would end the session
            if len(body()) > 4096:
                raise OverflowError
        except OverflowError:
            raise Rejected("the name, value or mode exceeds its limit") from None
        while True:
            hold = Hold(self, name)
            call = self._mutate(ACQUIRE, body, hold)
            try:
                status = self._result(call, remaining())
                with self.changed:  # withhold a grant received in jeopardy until the lease is renewed (7.1)
                    is_safe = self.changed.wait_for(lambda: self.ended or not self.loss_reason(), remaining())
                if self.ended:
                    raise Lost(self.ended)
                if status is None or not is_safe:
                    raise TimeoutError(f"timed out acquiring {name}: the cell is not responding")
            except BaseException:  # including Ctrl-C: an abandoned acquire must not keep the lock (7.5)
                with contextlib.suppress(Lost):
                    self._mutate(CANCEL, lambda: pack("u64", call.request_id), hold)
                raise
            if status == OK:
                return hold
            if clock() >= until:
                raise TimeoutError(f"timed out acquiring {name}: it is held, or the cell is in its grace period")

    def release(self, hold, reason="released", wait=True):
        """Releases a lock. Waits up to one TTL, after which retries continue in the background."""
        if self._end_hold(hold.acquire_id, reason):
            with contextlib.suppress(Lost):
                body = pack("u64 text u64", hold.acquire_id, hold.name, hold.token)
                self._result(self._mutate(RELEASE, lambda: body, hold), self.ttl if wait else 0)

    def close(self):
        """Closes the session, which releases all its locks."""
        with contextlib.suppress(Lost, Rejected):
            self._result(self._submit(Call(CLOSE_SESSION, lambda: pack("u64", self.id))), self.ttl)
        self._end("closed")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def _mutate(self, kind, body, hold):
        """Submits a mutation with a new request id, and acknowledges the outcomes seen so far (7.3)."""
        with self.changed:
            call = Call(kind, lambda: head + body(), hold)
            call.request_id, call.seen = self.next_request_id, sorted(self.seen)[:64]
            self.next_request_id += 1
            head = pack("u64 u64 u16" + " u64" * len(call.seen), self.id, call.request_id, len(call.seen), *call.seen)
            return self._submit(call)

    def _submit(self, call):
        with self.changed:
            if self.ended:
                raise Lost(self.ended)
            self.calls.append(call)
        self._wake()
        return call

    def _result(self, call, timeout=None):
        """Waits for the final reply and returns its status, or None on a timeout."""
        with self.changed:
            self.changed.wait_for(lambda: call.status is not None or self.ended, timeout)
        if call.rejected:
            raise call.rejected
        if self.ended and call.status is None:
            raise Lost(self.ended)
        return call.status

    def _wake(self):
        with contextlib.suppress(BlockingIOError):  # a wake-up is already pending
            self.wake_writer.send(b"!")

    def _end_hold(self, acquire_id, reason):
        """Marks a hold as ended. Returns it, or None if it had already ended."""
        with self.changed:
            if hold := self.holds.pop(acquire_id, None):
                hold.ended = reason
                self.changed.notify_all()
            return hold

    def _end(self, reason):
        with self.changed:
            self.ended = self.ended or reason
            self.changed.notify_all()
        self._wake()

    # The methods below run on the background thread.

    def _run(self):
        try:
            while not self.ended:
                try:
                    with contextlib.closing(self.members.connect(self.ttl / 6)) as connection:
                        self._attach(connection)
                        self._serve(connection)
                except Rejected as error:
                    self._end(str(error))
                except (OSError, ValueError) as error:  # try another member
                    if clock() > self.jeopardy_deadline:
                        self._end(f"timed out looking for the leader; last error: {error}")
                    time.sleep(getattr(error, "backoff", 0))
        finally:
            self._end("the background thread failed")

    def _attach(self, connection):
        """Opens the session, or attaches it to this connection."""
        sent = clock()
        if self.id is None:
            client_id = f"{socket.gethostname()}/{os.getpid()}"
            body = pack("text u32 id16", client_id, self.ttl * 1000, self.nonce)
            status, reply = connection.request(OPEN_SESSION, body, self.ttl / 6)
            self.members.check(status, reply)
            session, ttl_ms, self.next_request_id = reply.read("u64 u32 u64")
            self.ttl = ttl_ms / 1000
        else:
            body = pack("u16 u64 id16", 1, self.id, self.nonce)
            status, reply = connection.request(ATTACH_SESSIONS, body, self.ttl / 6)
            self.members.check(status, reply)
            [[session, status, ttl_ms, _]] = reply.rows("u64 u8 u32 u64")
        self._renew(status, ttl_ms, sent)
        self.members.mark_healthy()
        with self.changed:
            self.id = session
            self.changed.notify_all()

    def _renew(self, status, ttl_ms, sent):
        """Extends the lease, counting from the time at which the request was `sent` (7.1)."""
        if status in PERMANENT:
            raise Rejected("the session has expired" if status == SESSION_EXPIRED else f"no session, status {status}")
        if status != OK:
            raise ConnectionError(f"lease not renewed, status {status}")
        with self.changed:
            self.deadline = max(self.deadline, sent + (ttl_ms - (ttl_ms / 1000 + 5)) / 1000)
            self.jeopardy_deadline = self.deadline + JEOPARDY_TIMEOUT
            self.changed.notify_all()

    def _serve(self, connection):
        """Sends requests and handles replies until the connection fails or the leader changes."""
        connection.poll.register(self.wake_reader, select.POLLIN)
        with self.changed:
            self.calls = [call for call in self.calls if call.kind != GET_SESSION]
            for call in self.calls:  # resend pending requests in their original order
                call.due = 0.0
            if self.holds:  # events may have been lost with the old connection, so verify the holds
                self.calls.append(Call(GET_SESSION, lambda: pack("u64", self.id), list(self.holds)))
        sent = {}  # calls by correlation id
        keep_alive, keep_alive_sent, backoff = None, 0.0, 0.05
        keep_alive_due = self._next_keep_alive()
        while not self.ended:
            now = clock()
            if now >= keep_alive_due:
                if keep_alive:
                    raise TimeoutError("keep-alive timed out")
                keep_alive_sent, keep_alive_due = now, now + self.ttl / 6
                keep_alive = connection.send(KEEP_ALIVE, pack("u16 u64", 1, self.id))
            with self.changed:
                due = [call for call in self.calls if call.due <= now]
            for call in due:
                call.due = math.inf
                sent[connection.send(call.kind, call.body())] = call
            with self.changed:
                wake = min([keep_alive_due, *(call.due for call in self.calls)])
            frame = connection.receive(wake - clock())
            if not frame:
                with contextlib.suppress(BlockingIOError):
                    self.wake_reader.recv(4096, socket.MSG_DONTWAIT)
                continue
            kind, correlation, body = frame
            if kind == EVENT:
                self._on_event(body)
            elif correlation == keep_alive:
                self.members.check(body.read("u8"), body)
                keep_alive, rows = None, body.rows("u64 u8 u32")
                for _, status, ttl_ms in rows:
                    self._renew(status, ttl_ms, keep_alive_sent)
                # A reply without a row renews nothing. Retry with backoff (4.1).
                backoff = 0.05 if rows else min(2 * backoff, self.ttl / 3)
                keep_alive_due = self._next_keep_alive() if rows else clock() + backoff
            elif correlation in sent:
                self._on_reply(sent[correlation], body.read("u8"), body)

    def _next_keep_alive(self):
        return clock() + self.ttl / 3 * random.uniform(0.8, 1)

    def _on_reply(self, call, status, reply):
        try:
            self.members.check(status, reply)
        except Rejected as rejected:
            if status in (SESSION_EXPIRED, SESSION_UNKNOWN):
                raise
            call.rejected = rejected
        except Retryable as error:
            if status in (NOT_ATTACHED, NOT_LEADER, SHUTTING_DOWN):
                raise
            call.due = clock() + max(error.backoff, call.backoff * random.uniform(0.5, 1))
            call.backoff = min(2 * call.backoff, 1.0)
            return
        with self.changed:
            if status in DONE:
                self.seen.difference_update(call.seen)
            if status == QUEUED:
                return  # the final reply follows
            if call.kind == ACQUIRE and status == OK:
                call.hold.token, call.hold._fence, call.hold.slot = reply.read("u64 u64 u16")
                call.hold.acquire_id, call.hold.ended = call.request_id, None
                self.holds[call.request_id] = call.hold
            elif call.kind == CANCEL:
                self._end_hold(call.hold.acquire_id, "cancelled")
            elif call.kind == GET_SESSION and status == OK:
                total = reply.read("u64 u32 text u32")[3]
                listed = [row[0] for row in reply.rows("u64 u16 u64 u64 u64 text bool")]  # sorted; may be truncated
                for acquire_id in call.hold:
                    if acquire_id not in listed and (len(listed) == total or acquire_id < listed[-1]):
                        self._end_hold(acquire_id, "ended while disconnected")
            if call.request_id:
                self.seen.add(call.request_id)
            self.calls.remove(call)
            call.status = status
            self.changed.notify_all()

    def _on_event(self, event):
        """Handles an event. Events are hints, and can be lost (6)."""
        code = event.read("u8")
        if code == 1:
            _, acquire_id, _, reason = event.read("u64 u64 u64 u8")
            self._end_hold(acquire_id, REASONS.get(reason, "ended"))
        elif code == 2:
            raise Rejected(f"the session has ended: {REASONS.get(event.read('u64 u8')[1])}")
        elif code == 3:
            self.members.hint = event.read("u16 text")[1]
            raise ConnectionError("the leader is stopping")
        elif code == 4:
            self.members.known = event.rows("text")


# Leases (4.6).


class Lease:
    """A lock with its own TTL, which needs no session. Any process that has `key` can renew or release it.

    A key serves one acquisition. Calls raise ConnectionError after `timeout` seconds without a leader. Their outcome is
    then unknown, and they are safe to retry.
    """

    def __init__(self, endpoints, name, key=None, timeout=10.0):
        self.members, self.name, self.timeout = Members(endpoints, name), name, timeout
        self.key = os.urandom(16).hex() if key is None else key
        self.token, self._fence, self.slot, self.is_release_requested = None, None, None, False
        self.deadline = 0.0

    @property
    def fence(self):
        """The fence to send with every write to the resource. Raises Lost after the local deadline."""
        if clock() >= self.deadline:
            raise Lost(f"the lease on {self.name} is not valid")
        return self._fence

    def acquire(self, owner, ttl, wait=0.0, mode=EXCLUSIVE, value=""):
        """Acquires the lock for `ttl` seconds. Raises TimeoutError if it is not granted within `wait` seconds."""
        until, status = clock() + wait, QUEUED

        def body():
            wait_ms = math.ceil(min(WAIT_MS_MAX, max(0, until - clock()) * 1000))
            return pack("u32 u16 u32 u32 u32 u32 text bytes", ttl * 1000, mode, wait_ms, 0, 0, 0, owner, value)

        while status == QUEUED:  # repeating the request keeps its position
            status, reply, sent = self._call(ACQUIRE_LEASE, body)
        if status == TIMED_OUT or (status == LOST and reply.read("u64 u8") == [0, 2]):  # or a retry of a timeout
            raise TimeoutError(f"{self.name} was not granted; try again with a new key")
        self._on_grant(status, reply, sent)
        if clock() >= self.deadline:  # a grant from the queue has no validity yet
            self.renew(ttl)

    def renew(self, ttl):
        """Extends the lease to `ttl` seconds from now. Raises Lost if it has ended."""
        self._on_grant(*self._call(RENEW_LEASE, lambda: pack("u32", ttl * 1000)))

    def release(self):
        """Ends the key, and its hold or wait if it has one."""
        self.deadline = 0.0
        self._call(RELEASE_LEASE, lambda: b"")

    def _on_grant(self, status, reply, sent):
        grant = reply.read("u64 u64 u16 u32 u32 bool") if status == OK else None
        if not grant or self.token not in (None, grant[0]):
            self.deadline = 0.0
            raise Lost(f"the lease on {self.name} has ended, or its key is wrong")
        self.token, self._fence, self.slot, valid_ms, _, self.is_release_requested = grant
        self.deadline = sent + (valid_ms - valid_ms / 1000 - 5) / 1000

    def _call(self, kind, body):
        """Returns the status, the reply, and when the answered attempt was sent."""
        until, head = clock() + self.timeout, pack("text bytes", self.name, self.key)
        while True:
            try:
                with contextlib.closing(self.members.connect(2.0)) as connection:
                    sent = clock()
                    status, reply = connection.request(kind, head + body(), 2.0)
                    while status == QUEUED:
                        until = sent + 10 + self.timeout
                        if not (frame := connection.receive(sent + 10 - clock())):
                            break
                        if frame[0] != EVENT:
                            status, reply = frame[2].read("u8"), frame[2]
                    self.members.check(status, reply)
                self.members.mark_healthy()
                self.members.hint, self.members.tried = self.members.last, set()  # start here next time
                return status, reply, sent
            except (OSError, ValueError) as error:
                if clock() > until:
                    raise ConnectionError(f"timed out looking for the leader; last error: {error}") from error
                time.sleep(getattr(error, "backoff", 0))


# Watches and elections (4.5).


def escape(text):
    """Escapes control characters, so that text from other clients is safe to print."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


@dataclass(frozen=True)
class Change:
    """A grant or a new value. If `ended` is set, the hold ended for that reason."""

    name: str
    session: int
    acquire_id: int
    token: int
    ended: str | None = None
    mode: int = EXCLUSIVE
    fence: int = 0
    client_id: str = ""
    value: bytes = b""

    def __str__(self):
        if self.ended:
            return f"{self.name}: token {self.token} has ended: {self.ended}"
        value = f" ({escape(self.value.decode(errors='replace'))})" if self.value else ""
        return f"{self.name}: token {self.token} is held by {escape(self.client_id)}{value}, fence {self.fence}"


def read_change(body):
    if body.read("u8") == 2:
        name, session, acquire_id, token, reason, _ = body.read("text u64 u64 u64 u8 u32")
        return Change(name, session, acquire_id, token, REASONS.get(reason, "ended"))
    name, session, acquire_id, mode, _, token, fence, _, client_id, value = body.read(
        "text u64 u64 u16 u16 u64 u64 u64 text bytes"
    )
    return Change(name, session, acquire_id, token, None, mode, fence, client_id, value)


def current_holds(changes):
    """Reduces the rows of an initial state, which can repeat or end holds, to the holds that remain."""
    latest = {(change.session, change.acquire_id): change for change in changes}
    return sorted((hold for hold in latest.values() if not hold.ended), key=lambda hold: (hold.name, hold.token))


def watch(endpoints, path, timeout=10.0):
    """Yields the changes to a lock forever. A trailing slash includes all locks below the path.

    Each item is (is_initial_state, changes). An initial state lists the current holds and replaces everything yielded
    earlier. Raises Lost if the watch cannot start within `timeout` seconds.
    """
    members, since, at_least, start = Members(endpoints, path), 0, 0, clock()
    has_started = False
    while True:
        try:
            with contextlib.closing(members.connect(2.0, to_leader=not at_least)) as connection:
                if not at_least:  # reading any lock returns the leader's current revision
                    status, reply = connection.request(GET_LOCK, pack("text", f"/ls/{members.namespace}/any"), 2.0)
                    members.check(status, reply)
                    at_least = reply.read("u64")
                connection.send(WATCH, pack("text bool u64 u64", path.rstrip("/"), path.endswith("/"), since, at_least))
                changes = []
                while frame := connection.receive(10.0):  # a healthy member sends progress every 5 s
                    kind, _, reply = frame
                    if kind == EVENT:
                        continue
                    status = reply.read("u8")
                    members.check(status, reply)
                    if status != OK:  # COMPACTED: restart from the initial state
                        since = 0
                        break
                    revision, is_initial_state, is_complete = reply.read("u64 bool bool")
                    changes += [read_change(reply) for _ in range(reply.read("u16"))]
                    if is_complete:  # a partial batch is discarded on reconnect
                        members.mark_healthy()
                        since = at_least = revision
                        has_started = True
                        if is_initial_state:
                            yield True, current_holds(changes)
                        elif changes:
                            yield False, changes
                        changes = []
                else:
                    raise TimeoutError("the member is unresponsive or stale")
        except (OSError, ValueError) as error:
            if not has_started and clock() > start + timeout:
                raise Lost(f"timed out starting the watch; last error: {error}") from error
            time.sleep(getattr(error, "backoff", 0))


def leaders(endpoints, name):
    """Yields the current leader and each later one: the `Change` that acquired `name`, or None if it is free.

    To campaign, acquire that lock. The fence serves as the term, and the value as the leader's address.
    """
    held, last = {}, ()
    for is_initial_state, changes in watch(endpoints, name):
        held = {} if is_initial_state else held
        for change in changes:
            held[change.session, change.acquire_id] = change
            if change.ended:
                del held[change.session, change.acquire_id]
            elif not is_initial_state and len(held) == 1 and change != last:  # a batch can span terms
                yield (last := change)
        leader = next(iter(held.values()), None)
        if leader != last:
            yield leader
        last = leader


# Command line.


def print_line(line):
    print(f"{line}\n", end="", flush=True)  # a single write, because two threads print


def print_leaders(endpoints, name):
    for leader in leaders(endpoints, name):
        print_line(leader or f"{name}: no leader")


def main():
    parser = argparse.ArgumentParser(description="Hold a lock, campaign for leadership or watch locks until Ctrl-C.")
    parser.add_argument("command", choices=["lock", "elect", "watch"])
    parser.add_argument("name", help="/ls/<namespace>/...; for watch, a trailing slash includes all locks below")
    parser.add_argument("--endpoints", default=os.environ.get("LOCKSTEP_ENDPOINTS", "127.0.0.1:7400"))
    parser.add_argument("--ttl", type=float, default=10.0, help="session TTL in seconds")
    parser.add_argument("--wait", type=float, help="seconds to wait for the lock; 0 tries once")
    parser.add_argument("--value", default="", help="value to publish with the lock, such as an address")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # unwind, so that locks are released
    try:
        if args.command == "watch":
            for is_initial_state, changes in watch(args.endpoints, args.name):
                if is_initial_state:
                    print_line(f"current holds: {len(changes)}")
                for change in changes:
                    print_line(change)
        if args.command == "elect":
            threading.Thread(target=print_leaders, args=(args.endpoints, args.name), daemon=True).start()
        with Session(args.endpoints, args.name, args.ttl) as session:
            with session.acquire(args.name, args.wait, value=args.value) as hold:
                print_line(f"acquired {args.name}, fence {hold.fence}")
                print(f"lost {args.name}: {hold.wait()}", file=sys.stderr, flush=True)
                sys.exit(1)
    except TimeoutError as error:
        print(error, file=sys.stderr)
        sys.exit(75)
    except (Lost, Rejected) as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(130)
    except BrokenPipeError:  # stdout was closed; also backoff the flush at exit
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


if __name__ == "__main__":
    main()
