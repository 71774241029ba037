#!/usr/bin/env python3
"""A client of Lockstep in Python, with nothing but the standard library. Copy it and change it.

    with Session("db1:7400,db2:7400,db3:7400", "/ls/shop/report") as session:
        with session.acquire("/ls/shop/report", wait=30) as hold:
            for row in rows:
                write(row, fence=hold.fence)  # raises Lost once the lock can no longer be trusted

Numbers in parentheses are sections of docs/PROTOCOL.md. A session has one thread. It alone uses the connection, and it
keeps the session alive. Everybody else hands it a `Call` and waits for the final reply. Deliberately absent: a session
that waits for more than some dozens of locks at once (7.3), and sessions in several cells behind one object.
"""

import argparse
import contextlib
import math
import os
import random
import select
import signal
import socket
import struct
import sys
import threading
import time
import zlib
from dataclasses import dataclass

HELLO, OPEN_SESSION, ATTACH_SESSIONS, KEEP_ALIVE, CLOSE_SESSION = 0x0001, 0x0101, 0x0102, 0x0103, 0x0104
ACQUIRE, CANCEL, RELEASE, GET_LOCK, GET_SESSION, WATCH = 0x0110, 0x0111, 0x0112, 0x0121, 0x0123, 0x0130
EVENT = 0x0180

OK, QUEUED, SESSION_EXPIRED, SESSION_UNKNOWN = 0, 1, 8, 9
NOT_ATTACHED, NOT_LEADER, SHUTTING_DOWN = 10, 11, 21
DONE = {0, 1, 2, 4, 5, 6, 20}  # executed or answered (5)
NEVER = {3, 7, 8, 9, 12, 16, 17, 18, 22}  # no use to send it again; every other status: send it again
REASONS = dict(enumerate("released cancelled expired closed revoked max-hold restored".split()))

EXCLUSIVE, SHARED = 1, 0
LEVEL, PROTOCOL = 2, 1
FRAME_BYTES_MAX = 1_048_576  # of a frame to a client, behind its checksum (8)
WAIT_MS_MAX = 86_400_000
ANSWER = 1.0  # seconds that the cell has to answer when a wait is over
GIVE_UP = 45.0  # seconds in jeopardy until the session counts as lost (7.1)


class Lost(Exception):
    """The lock, or the session with all its locks, is lost."""


class Refused(Exception):
    """The cell has refused a request, and would refuse it again."""


class Again(ConnectionError):
    """The cell has not done what it was asked; it may do so after `pause` seconds."""

    pause = 0.0


def clock():
    """Seconds on a clock that nobody sets, and that goes on while the machine sleeps (7.1)."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


# Bytes (1, 2).

NUMBERS = {"bool": 1, "u8": 1, "u16": 2, "u32": 4, "u64": 8}


def pack(layout, *values):
    """The bytes of some fields. `layout` has their types, written as in the tables of the protocol: "u64 bool text"."""
    out = b""
    for kind, value in zip(layout.split(), values, strict=True):
        if kind in NUMBERS:
            out += int(value).to_bytes(NUMBERS[kind], "little")
        elif kind == "id16":
            out += value
        else:  # text or bytes
            value = value.encode() if isinstance(value, str) else value
            out += len(value).to_bytes(2, "little") + value
    return out


class Body:
    """The body of a frame, read field by field."""

    def __init__(self, data):
        self.data, self.at = data, 0

    def take(self, count):
        self.at += count
        if self.at > len(self.data):
            raise ConnectionError("a frame ends too early")
        return self.data[self.at - count : self.at]

    def read(self, layout):
        """The next fields: a list of values, or the value itself if it is one."""
        values = []
        for kind in layout.split():
            if kind in NUMBERS:
                values.append(int.from_bytes(self.take(NUMBERS[kind]), "little"))
            elif kind == "id16":
                values.append(self.take(16))
            else:
                value = self.take(self.read("u16"))
                values.append(value.decode() if kind == "text" else value)
        return values if len(values) > 1 else values[0]

    def rows(self, layout):
        return [self.read(layout) for _ in range(self.read("u16"))]


# Members, and the way to the leader (3, 5, 7.4).


class Connection:
    """A connection to one member, for one cell, that has been welcomed."""

    def __init__(self, address, cell, cluster, patience):
        host, port = address.rsplit(":", 1)
        self.cell, self.correlation, self.received, self.poll = cell, 0, b"", select.poll()
        self.socket = socket.create_connection((host.strip("[]"), int(port)), patience)
        try:
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.poll.register(self.socket, select.POLLIN)
            hello = pack("u16 u16 id16 u8 bytes", PROTOCOL, PROTOCOL, cluster, 0, b"")
            status, reply = self.ask(HELLO, hello, patience)
            detail, _, self.node, self.cluster = reply.read("text u16 u16 id16")
            if status != OK:
                raise ConnectionError(f"{address} does not welcome us: {detail}")
            reply.read("id16 u32 u32")  # its incarnation, the bounds of a TTL
            self.leader, self.leader_address, self.cells = reply.read("u16 text u16")
            reply.read("u32 u32 u32")  # its timing
            self.members = reply.rows("text")
        except BaseException:
            self.close()
            raise

    def close(self):
        self.socket.close()

    def send(self, kind, body):
        """Sends a frame, and gives the correlation id that its replies have."""
        self.correlation += 1
        frame = struct.pack("<HHHHQ", kind, 0, self.cell, LEVEL, self.correlation) + body
        self.socket.sendall(struct.pack("<II", len(frame), zlib.crc32(frame)) + frame)
        return self.correlation

    def receive(self, timeout):
        """The next frame: kind, correlation id and body. None: no frame in time, or something else has woken us."""
        until = clock() + timeout
        while True:
            length, checksum = struct.unpack("<II", self.received[:8].ljust(8, b"\xff"))
            if len(self.received) >= 8 and not 16 <= length <= FRAME_BYTES_MAX:
                raise ConnectionError(f"a frame of {length} bytes")
            if len(self.received) >= 8 + length:
                frame, self.received = self.received[8 : 8 + length], self.received[8 + length :]
                kind, flags, _, level, correlation = struct.unpack_from("<HHHHQ", frame)
                if zlib.crc32(frame) != checksum or level != LEVEL or flags != 0:
                    raise ConnectionError("a frame that cannot be read")
                return kind, correlation, Body(frame[16:])
            ready = self.poll.poll(math.ceil(max(0, until - clock()) * 1000))
            if self.socket.fileno() not in [file for file, _ in ready]:
                return None
            received = self.socket.recv(65_536)
            if not received:
                raise ConnectionError("the member has closed the connection")
            self.received += received

    def ask(self, kind, body, patience):
        """Sends a request while no other is under way. Gives the status of the reply, and the rest of it."""
        sent, until = self.send(kind, body), clock() + patience
        while frame := self.receive(until - clock()):
            if frame[1] == sent:
                return frame[2].read("u8"), frame[2]
        raise TimeoutError("the member does not answer")


class Members:
    """Who serves the cell of a name, and whose turn it is."""

    def __init__(self, endpoints, name):
        parts = name.split("/")
        if parts[:2] != ["", "ls"] or len(parts) < 4:
            raise Refused(f"{name!r} is not of the form /ls/<namespace>/<name>")
        self.namespace, self.cell, self.cluster = parts[2], None, bytes(16)
        self.given, self.known = endpoints.split(","), []
        self.hint, self.last = "", ""  # where the leader is said to be, and who was asked last
        self.confirmed()

    def confirmed(self):
        """All is well with the last one. When that changes, the others are asked first, and without a pause."""
        self.asked, self.pause = {self.last}, 0.02

    def connect(self, patience, to_leader=True):
        """Connects to the member whose turn it is. OSError: that one will not do, try again.

        Who is said to lead comes first. But nobody has a second turn before each had one, and then there is a pause,
        which grows: so members that name each other as the leader do not send us in circles.
        """
        everybody = dict.fromkeys([self.hint, *self.known, *self.given])
        left = [address for address in everybody if address and address not in self.asked]
        if not left:
            time.sleep(self.pause * random.uniform(0.5, 1))
            self.asked, self.pause = set(), min(2 * self.pause, 1.0)
            left = [address for address in everybody if address]
        address, self.last, self.hint = left[0], left[0], ""
        self.asked.add(address)
        connection = Connection(address, self.cell or 0, self.cluster, patience)
        if self.cell is None:  # only now do we know how many cells there are, and so which is the right one
            self.cell = zlib.crc32(self.namespace.encode()) % connection.cells
            connection.close()
            connection = Connection(address, self.cell, connection.cluster, patience)
        self.known, self.cluster = connection.members or self.known, connection.cluster
        if to_leader and connection.leader != connection.node:
            connection.close()
            self.hint = connection.leader_address
            raise ConnectionError(f"{address} does not lead, and says that {self.hint or 'nobody'} does")
        return connection

    def check(self, status, reply):
        """Raises Refused or Again when a reply is a refusal (4)."""
        if status in DONE:
            return
        retry_after_ms, _, leader_address, _, detail = reply.read("u32 u16 text u16 text")
        if status in NEVER:
            raise Refused(f"refused with status {status}: {detail}")
        self.hint = leader_address or self.hint
        again = Again(f"not now, status {status}: {detail}")
        again.pause = max(retry_after_ms, 20) / 1000
        raise again


# A session and its locks (4.1, 4.2, 7).


class Hold:
    """A lock that we hold. Release it, or use it with `with`."""

    def __init__(self, session, name):
        self.session, self.name = session, name
        self.acquire_id, self.token, self._fence = None, None, None
        self.slot = None  # which place of a semaphore: the resource keeps a fence for each
        self.ended = "it has not been granted yet"  # why it is not held

    def doubt(self):
        """Why nobody may rely on the lock any more; None while it is held. A loss that was told is final."""
        if why := self.session.doubt():
            self.session.release(self, why, wait=False)  # the session may come back, and must not keep the lock then
        return self.ended

    @property
    def fence(self):
        """The number to present to the resource with every write. Raises Lost when the lock is not held for sure."""
        if why := self.doubt():
            raise Lost(f"{self.name} is not held for sure: {why}")
        return self._fence

    def wait(self):
        """Waits until nobody may rely on the lock any more, and says why."""
        with self.session.changed:
            while not (why := self.doubt()):
                # At most a second, because this wait stands still while the machine sleeps.
                self.session.changed.wait(min(1, max(0, self.session.deadline - clock())))
        return why

    def release(self):
        self.session.release(self)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.release()


class Call:
    """A request of a session, until it has its final reply."""

    def __init__(self, kind, body, hold=None):
        self.kind, self.body = kind, body  # the body is made anew each time that it is sent
        self.hold = hold  # what it is about; the acquire ids of several for GET_SESSION
        self.request_id, self.told = None, ()  # of a mutation, and which outcomes it says that we have seen
        self.due, self.pause = 0.0, 0.05  # when to send it (again); infinity while a reply is awaited
        self.status, self.refused = None, None  # of the final reply


class Session:
    """What holds locks, all in the namespace of `name`. The cell frees them `ttl` seconds after we fall silent.

    Raises Lost when no leader is found within `timeout` seconds.
    """

    def __init__(self, endpoints, name, ttl=10.0, timeout=10.0):
        self.members, self.ttl, self.nonce = Members(endpoints, name), ttl, os.urandom(16)
        self.id, self.next_request_id = None, None
        self.deadline = clock()  # until when our locks are ours for sure; so far nothing is
        self.give_up = clock() + timeout
        self.ended = None  # why the session is over
        self.calls, self.seen, self.holds = [], set(), {}  # holds: by acquire id
        self.changed = threading.Condition()  # guards all this, and tells of changes
        self.woken, self.waker = socket.socketpair()  # tells the thread that there is something to send
        self.waker.setblocking(False)
        threading.Thread(target=self._run, name="lockstep", daemon=True).start()
        with self.changed:
            self.changed.wait_for(lambda: self.id or self.ended)
        if self.ended:
            raise Lost(self.ended)

    def doubt(self):
        """Why nobody may rely on the session's locks at this moment; None when all is well."""
        return self.ended or (None if clock() < self.deadline else "the cell has not been heard in time")

    def acquire(self, name, wait=None, mode=EXCLUSIVE, data=""):
        """Takes a lock, and shows `data` beside it. TimeoutError: not granted in `wait` seconds.

        `mode` says how many may hold it at once: 1 (EXCLUSIVE), more (a semaphore), or 0 (SHARED) for any number.
        A silent cell is waited for one second longer than `wait`.
        """
        until = math.inf if wait is None else clock() + wait

        def body():
            wait_ms = math.ceil(min(WAIT_MS_MAX, max(0, until - clock()) * 1000))  # what remains of it
            return pack("u16 u32 u32 u32 text bytes", mode, wait_ms, 0, 0, name, data)

        def patience():
            return None if wait is None else until + ANSWER - clock()

        try:  # here, because an error in the session's thread would end all its holds
            if len(body()) > 4096:
                raise OverflowError
        except OverflowError:
            raise Refused("the name, the data or the mode is over its limit (8)") from None
        while True:
            hold = Hold(self, name)
            call = self._change(ACQUIRE, body, hold)
            try:
                status = self._result(call, patience())
                with self.changed:  # what is granted in jeopardy is kept back until the session is safe again (7.1)
                    is_heard = self.changed.wait_for(lambda: self.ended or not self.doubt(), patience())
                if self.ended:
                    raise Lost(self.ended)
                if status is None or not is_heard:
                    raise TimeoutError(f"{name} was not granted in time: its cell does not answer")
            except BaseException:  # such as Ctrl-C: whatever becomes of the acquire, it shall hold nothing (7.5)
                with contextlib.suppress(Lost):
                    self._change(CANCEL, lambda: pack("u64", call.request_id), hold)
                raise
            if status == OK:
                return hold
            if clock() >= until:
                raise TimeoutError(f"{name} was not granted in time: somebody else has it, or its cell is quiet")

    def release(self, hold, why="released", wait=True):
        """Gives a lock back. When the cell does not answer within a TTL, the session's thread goes on asking."""
        if self._forget(hold.acquire_id, why):
            with contextlib.suppress(Lost):
                body = pack("u64 text u64", hold.acquire_id, hold.name, hold.token)
                self._result(self._change(RELEASE, lambda: body, hold), self.ttl if wait else 0)

    def close(self):
        """Ends the session. That gives back all it holds."""
        with contextlib.suppress(Lost, Refused):
            self._result(self._begin(Call(CLOSE_SESSION, lambda: pack("u64", self.id))), self.ttl)
        self._end("closed")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def _change(self, kind, body, hold):
        """Begins a mutation. It has a request id, and tells the cell which outcomes we have seen (7.3)."""
        with self.changed:
            call = Call(kind, lambda: head + body(), hold)
            call.request_id, call.told = self.next_request_id, sorted(self.seen)[:64]
            self.next_request_id += 1
            head = pack("u64 u64 u16" + " u64" * len(call.told), self.id, call.request_id, len(call.told), *call.told)
            return self._begin(call)

    def _begin(self, call):
        with self.changed:
            if self.ended:
                raise Lost(self.ended)
            self.calls.append(call)
        self._wake()
        return call

    def _result(self, call, timeout=None):
        """Waits for the final reply, and gives its status."""
        with self.changed:
            self.changed.wait_for(lambda: call.status is not None or self.ended, timeout)
        if call.refused:
            raise call.refused
        if self.ended and call.status is None:
            raise Lost(self.ended)
        return call.status

    def _wake(self):
        with contextlib.suppress(BlockingIOError):  # it has been woken often enough
            self.waker.send(b"!")

    def _forget(self, acquire_id, why):
        """A hold has ended. Gives it, unless that was known."""
        with self.changed:
            if hold := self.holds.pop(acquire_id, None):
                hold.ended = why
                self.changed.notify_all()
            return hold

    def _end(self, why):
        with self.changed:
            self.ended = self.ended or why
            self.changed.notify_all()
        self._wake()

    # From here on: what the session's thread does.

    def _run(self):
        try:
            while not self.ended:
                try:
                    with contextlib.closing(self.members.connect(self.ttl / 6)) as connection:
                        self._attach(connection)
                        self._serve(connection)
                except Refused as error:
                    self._end(str(error))
                except (OSError, ValueError) as error:  # another member may do better
                    if clock() > self.give_up:
                        self._end(f"no leader was found in time; at last: {error}")
                    time.sleep(getattr(error, "pause", 0))
        finally:
            self._end("the session's thread has failed")

    def _attach(self, connection):
        """Opens the session, or ties it to this connection."""
        sent = clock()
        if self.id is None:
            client_id = f"{socket.gethostname()}/{os.getpid()}"
            body = pack("text u32 id16", client_id, self.ttl * 1000, self.nonce)
            status, reply = connection.ask(OPEN_SESSION, body, self.ttl / 6)
            self.members.check(status, reply)
            session, ttl_ms, self.next_request_id = reply.read("u64 u32 u64")
            self.ttl = ttl_ms / 1000
        else:
            status, reply = connection.ask(ATTACH_SESSIONS, pack("u16 u64 id16", 1, self.id, self.nonce), self.ttl / 6)
            self.members.check(status, reply)
            [[session, status, ttl_ms, _]] = reply.rows("u64 u8 u32 u64")
        self._confirm(status, ttl_ms, sent)
        self.members.confirmed()
        with self.changed:
            self.id = session
            self.changed.notify_all()

    def _confirm(self, status, ttl_ms, sent):
        """What the cell says of the session, in answer to what was sent at that time (7.1)."""
        if status in NEVER:
            raise Refused("the session has expired" if status == SESSION_EXPIRED else f"no session, status {status}")
        if status != OK:
            raise ConnectionError(f"no news of the session, status {status}")
        with self.changed:
            self.deadline = max(self.deadline, sent + (ttl_ms - (ttl_ms / 1000 + 5)) / 1000)
            self.give_up = self.deadline + GIVE_UP
            self.changed.notify_all()

    def _serve(self, connection):
        """Sends what is due and takes what comes, until the connection fails or another member is to be asked."""
        connection.poll.register(self.woken, select.POLLIN)
        with self.changed:
            self.calls = [call for call in self.calls if call.kind != GET_SESSION]
            for call in self.calls:  # what has no final reply is sent again, in the old order
                call.due = 0.0
            if self.holds:  # events may have been lost with the old connection: are these still ours?
                self.calls.append(Call(GET_SESSION, lambda: pack("u64", self.id), list(self.holds)))
        sent, beat, beat_sent, silence = {}, None, 0.0, 0.05  # sent: calls by correlation id
        beat_due = self._next_beat()
        while not self.ended:
            now = clock()
            if now >= beat_due:
                if beat:
                    raise TimeoutError("the leader does not answer")
                beat_sent, beat_due = now, now + self.ttl / 6
                beat = connection.send(KEEP_ALIVE, pack("u16 u64", 1, self.id))
            with self.changed:
                due = [call for call in self.calls if call.due <= now]
            for call in due:
                call.due = math.inf
                sent[connection.send(call.kind, call.body())] = call
            with self.changed:
                wake = min([beat_due, *(call.due for call in self.calls)])
            frame = connection.receive(wake - clock())
            if not frame:
                with contextlib.suppress(BlockingIOError):
                    self.woken.recv(4096, socket.MSG_DONTWAIT)
                continue
            kind, correlation, body = frame
            if kind == EVENT:
                self._on_event(body)
            elif correlation == beat:
                self.members.check(body.read("u8"), body)
                beat, rows = None, body.rows("u64 u8 u32")
                for _, status, ttl_ms in rows:
                    self._confirm(status, ttl_ms, beat_sent)
                # Without a row nothing can be said of us now: ask again soon, and then less and less often (4.1).
                silence = 0.05 if rows else min(2 * silence, self.ttl / 3)
                beat_due = self._next_beat() if rows else clock() + silence
            elif correlation in sent:
                self._on_reply(sent[correlation], body.read("u8"), body)

    def _next_beat(self):
        return clock() + self.ttl / 3 * random.uniform(0.8, 1)

    def _on_reply(self, call, status, reply):
        try:
            self.members.check(status, reply)
        except Refused as refused:
            if status in (SESSION_EXPIRED, SESSION_UNKNOWN):
                raise
            call.refused = refused
        except Again as again:
            if status in (NOT_ATTACHED, NOT_LEADER, SHUTTING_DOWN):
                raise
            call.due = clock() + max(again.pause, call.pause * random.uniform(0.5, 1))
            call.pause = min(2 * call.pause, 1.0)
            return
        with self.changed:
            if status in DONE:
                self.seen.difference_update(call.told)
            if status == QUEUED:
                return  # the final reply follows
            if call.kind == ACQUIRE and status == OK:
                call.hold.token, call.hold._fence, call.hold.slot = reply.read("u64 u64 u16")
                call.hold.acquire_id, call.hold.ended = call.request_id, None
                self.holds[call.request_id] = call.hold
            elif call.kind == CANCEL:
                self._forget(call.hold.acquire_id, "cancelled")
            elif call.kind == GET_SESSION and status == OK:
                total = reply.read("u64 u32 text u32")[3]
                listed = [row[0] for row in reply.rows("u64 u16 u64 u64 u64 text")]  # the first ones, by acquire id
                for acquire_id in call.hold:
                    if acquire_id not in listed and (len(listed) == total or acquire_id < listed[-1]):
                        self._forget(acquire_id, "it ended while we were cut off")
            if call.request_id:
                self.seen.add(call.request_id)
            self.calls.remove(call)
            call.status = status
            self.changed.notify_all()

    def _on_event(self, event):
        """Help that may get lost (6)."""
        code = event.read("u8")
        if code == 1:
            _, acquire_id, _, reason = event.read("u64 u64 u64 u8")
            self._forget(acquire_id, REASONS.get(reason, "ended"))
        elif code == 2:
            raise Refused(f"the session has ended: {REASONS.get(event.read('u64 u8')[1])}")
        elif code == 3:
            self.members.hint = event.read("u16 text")[1]
            raise ConnectionError("the leader is stopping")
        elif code == 4:
            self.members.known = event.rows("text")


# Watches and elections (4.5).


def plain(text):
    """What another client shows, as it may be written to a terminal: whatever could steer one is escaped."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


@dataclass(frozen=True)
class Change:
    """Somebody holds a lock, or shows other data beside it; with `ended`: holds it no more, and why."""

    name: str
    session: int
    acquire_id: int
    token: int
    ended: str | None = None
    mode: int = EXCLUSIVE
    fence: int = 0
    client_id: str = ""
    data: bytes = b""

    def __str__(self):
        if self.ended:
            return f"{self.name}: token {self.token} has ended: {self.ended}"
        shown = f" ({plain(self.data.decode(errors='replace'))})" if self.data else ""
        return f"{self.name}: token {self.token} is held by {plain(self.client_id)}{shown}, fence {self.fence}"


def read_change(body):
    if body.read("u8") == 2:
        name, session, acquire_id, token, reason = body.read("text u64 u64 u64 u8")
        return Change(name, session, acquire_id, token, REASONS.get(reason, "ended"))
    name, session, acquire_id, mode, _, token, fence, _, client_id, data = body.read(
        "text u64 u64 u16 u16 u64 u64 u64 text bytes"
    )
    return Change(name, session, acquire_id, token, None, mode, fence, client_id, data)


def watch(endpoints, path, timeout=10.0):
    """Gives the changes of a lock, or with a slash at the end of the path those of all locks below it, for ever.

    Each item is a pair: whether to forget all that was said before, and a list of changes. The first one says who holds
    locks now. Raises Lost when there is no answer at all within `timeout` seconds.
    """
    members, since, at_least, begun = Members(endpoints, path), 0, 0, clock()
    while True:
        try:
            with contextlib.closing(members.connect(2.0, to_leader=not at_least)) as connection:
                if not at_least:  # the leader says how new a member has to be: ask for any lock of the cell
                    status, reply = connection.ask(GET_LOCK, pack("text", f"/ls/{members.namespace}/any"), 2.0)
                    members.check(status, reply)
                    at_least = reply.read("u64")
                connection.send(WATCH, pack("text bool u64 u64", path.rstrip("/"), path.endswith("/"), since, at_least))
                changes = []
                while frame := connection.receive(10.0):  # a member that is well says something every five seconds
                    kind, _, reply = frame
                    if kind == EVENT:
                        continue
                    status = reply.read("u8")
                    members.check(status, reply)
                    if status != OK:  # the member has not kept all changes since then: begin again with the state
                        since = 0
                        break
                    revision, is_state, is_complete = reply.read("u64 bool bool")
                    changes += [read_change(reply) for _ in range(reply.read("u16"))]
                    if is_complete:  # what a connection cuts off before counts for nothing
                        members.confirmed()
                        since = at_least = revision
                        if is_state or changes:
                            yield bool(is_state), changes
                        changes = []
        except (OSError, ValueError) as error:
            if not since and clock() > begun + timeout:
                raise Lost(f"no member was found in time; at last: {error}") from error
            time.sleep(getattr(error, "pause", 0))


def leaders(endpoints, name):
    """Gives who leads, and again whenever that changes: the `Change` that took the lock `name`, or None for nobody.

    To stand for election is to acquire that lock. Its fence is the term of office, and its data what others see.
    """
    held, last = {}, ()
    for is_state, changes in watch(endpoints, name):
        held = {} if is_state else held
        for change in changes:
            held[change.session, change.acquire_id] = change
            if change.ended:
                del held[change.session, change.acquire_id]
            elif not is_state and len(held) == 1 and change != last:  # one batch may have several leaders
                yield (last := change)
        leader = next(iter(held.values()), None)
        if leader != last:
            yield leader
        last = leader


# The command.


def say(what):
    print(f"{what}\n", end="", flush=True)  # in one piece, because two threads speak


def show_leaders(endpoints, name):
    for leader in leaders(endpoints, name):
        say(leader or f"{name}: nobody leads")


def main():
    parser = argparse.ArgumentParser(description="Hold a lock, lead, or see who does, until Ctrl-C.")
    parser.add_argument("what", choices=["lock", "elect", "watch"])
    parser.add_argument("name", help="/ls/<namespace>/...; for watch with a slash at its end: all locks below it")
    parser.add_argument("--endpoints", default=os.environ.get("LOCKSTEP_ENDPOINTS", "127.0.0.1:7400"))
    parser.add_argument("--ttl", type=float, default=10.0, help="seconds that a lock outlives this process")
    parser.add_argument("--wait", type=float, help="seconds to wait for the lock; 0 is a try")
    parser.add_argument("--show", default="", help="what others see beside the lock, such as an address")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # as an exception, so that locks are given back
    try:
        if args.what == "watch":
            for is_state, changes in watch(args.endpoints, args.name):
                if is_state:
                    say(f"held now: {len(changes)}")
                for change in changes:
                    say(change)
        if args.what == "elect":
            threading.Thread(target=show_leaders, args=(args.endpoints, args.name), daemon=True).start()
        with Session(args.endpoints, args.name, args.ttl) as session:
            with session.acquire(args.name, args.wait, data=args.show) as hold:
                say(f"{args.name} is ours, fence {hold.fence}")
                print(f"{args.name} is lost: {hold.wait()}", file=sys.stderr, flush=True)
                sys.exit(1)
    except TimeoutError as error:
        print(error, file=sys.stderr)
        sys.exit(75)
    except (Lost, Refused) as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(130)
    except BrokenPipeError:  # nobody reads what is said; neither what Python would still write at its end
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


if __name__ == "__main__":
    main()
