"""Sessions, claims and watches."""

import base64
import contextlib
import itertools
import json
import secrets
import threading
import time

from clock import now, wall
from rules import follows, setting
from transport import POLL_TIMEOUT, Proxies, Refused, Unavailable, spawn

CALL_TIMEOUT = 10
SILENCE_TIMEOUT = 2.5
IDLE_TIMEOUT = 60
RETRY_DELAY = 0.2
CLAIMS_MAX = 1024


def encode(value):
    return base64.b64encode(value.encode()).decode()


def namespace_of(name):
    if not name.startswith("/ls/"):
        raise Refused("INVALID")
    return name.split("/")[2]


class Session:
    def __init__(self, client, namespace, timeout):
        self.client = client
        self.namespace = namespace
        body = {"namespace": namespace, "client_id": "reference", "ttl_ms": int(setting("TTL_MS"))}
        reply = client.proxies.call("open-session", body, timeout)
        self.id = reply["session_id"]
        self.body = {"session": reply["session"]}
        self.interval = reply["ttl_ms"] / 3000
        self.deadline = reply["deadline"]
        self.request_ids = itertools.count(1)
        self.claims = set()
        self.used_at = now()
        self.change_counter = "0"
        self.has_ended = False
        if follows("keep-alive"):
            spawn(self.keep_alive)

    def admits(self, namespace):
        has_room = len(self.claims) < CLAIMS_MAX or not follows("add-session")
        return namespace == self.namespace and has_room and not self.has_ended

    def call(self, method):
        return self.client.proxies.call(method, self.body, min(self.interval, SILENCE_TIMEOUT))

    def keep_alive(self):
        # The open may have waited for a connection, which has used up part of the TTL.
        time.sleep(max(0, self.deadline.monotonic - 2 * self.interval - now()))
        while not self.has_ended:
            try:
                self.renew()
                time.sleep(self.interval)
            except Unavailable:
                if not follows("retry-keep-alive"):
                    return
                self.client.back_off()
            except Refused:
                self.has_ended = True
            if not self.claims and now() > self.used_at + IDLE_TIMEOUT and follows("close-idle"):
                with self.client.mutex:
                    if not self.claims:
                        self.close()

    def renew(self):
        reply = self.call("keep-alive")
        self.deadline = max(self.deadline, reply["deadline"])
        if reply["change_counter"] != self.change_counter and follows("check-changes"):
            self.check_holds()
            self.change_counter = reply["change_counter"]

    def check_holds(self):
        # The reply says nothing about grants that arrive after the request is sent.
        holds = [claim for claim in self.claims.copy() if claim.grant]
        rows = {int(row["request_id"]): row for row in self.call("get-session")["claims"]}
        for hold in holds:
            row = rows.get(hold.key["request_id"])
            hold.is_revoked = row is None
            hold.is_release_requested = row is not None and row["release_requested"]

    def close(self):
        self.has_ended = True
        with contextlib.suppress(Refused, Unavailable):
            self.call("close-session")


class Claim:
    """One request for a lock, and then its hold. It has a session, unless it is a lease."""

    def __init__(self, client, session, name):
        self.client = client
        self.session = session
        self.name = name
        if session:
            self.key = session.body | {"request_id": next(session.request_ids)}
            session.claims.add(self)
        else:
            self.key = {"name": name, "key": secrets.token_hex(16)}
        self.versions = itertools.count(1)
        self.grant = self.granted_at = self.lease_deadline = self.confirmation = None
        self.is_lost = self.is_released = self.is_revoked = self.is_release_requested = False

    def poll(self, options, timeout):
        method = "acquire" if self.session else "acquire-lease"
        reply = self.client.proxies.call(method, self.key | {"name": self.name} | options, timeout)
        if reply["outcome"] == "OUTCOME_GRANTED":
            self.lease_deadline = reply["deadline"]
            self.grant = reply["grant"]
        return reply["outcome"]

    def deadline(self):
        return self.session.deadline if self.session else self.lease_deadline

    def is_in_doubt(self):
        return wall() >= self.deadline().wall and follows("check-wall-clock") and follows("check-deadline")

    def is_held(self):
        self.is_lost = (
            (self.is_lost and follows("stay-lost"))
            or (now() >= self.deadline().monotonic and follows("check-deadline"))
            or (self.is_in_doubt() and not follows("survive-clock-step"))
            or self.is_revoked
            or bool(self.session and self.session.has_ended)
        )
        return not self.is_lost

    def fence(self):
        if not self.is_held():
            return None
        if self.is_in_doubt():
            if follows("confirm-at-once") and not (self.confirmation and self.confirmation.is_alive()):
                self.confirmation = spawn(self.confirm)
            return None
        return fence_of(self.grant)

    def confirm(self):
        with contextlib.suppress(Refused, Unavailable):
            if self.session:
                self.session.renew()
            else:
                self.renew(0)

    def renew(self, ttl_ms):
        self.lease_deadline = self.client.call("renew-lease", self.key | {"ttl_ms": ttl_ms})["deadline"]

    def set_value(self, value):
        version = next(self.versions) if follows("number-values") else 1
        if not self.client.call("set-value", self.key | {"version": version, "value": encode(value)})["found"]:
            self.is_revoked = True
            raise Refused("LOST")

    def end(self):
        """Releases the hold or cancels the wait, however long that takes. Returns whether that revealed a loss."""
        if not self.session:
            return self.deliver("release-lease", self.key)
        if self.grant:
            was_lost = self.deliver("release", self.key | {"name": self.name, "token": self.grant["token"]})
        else:
            was_lost = self.deliver("cancel", self.key)
        self.session.used_at = now()
        self.session.claims.discard(self)
        return was_lost

    def deliver(self, method, body):
        is_conclusive = follows("check-release")
        while True:
            try:
                reply = self.client.proxies.call(method, body, SILENCE_TIMEOUT)
                return is_conclusive and reply.get("released") is False
            except Refused:
                return is_conclusive
            except Unavailable:
                if not follows("retry-release"):
                    return False
                if follows("excuse-repeat"):
                    is_conclusive = False
                self.client.back_off()


def fence_of(row):
    return int(row["fence"]) if follows("exact-fence") else int(float(row["fence"]))


class Client:
    def __init__(self):
        self.proxies = Proxies()
        self.sessions = []
        self.mutex = threading.Lock()
        self.totals = dict.fromkeys(("grants", "failures", "releases", "losses", "retries", "waited_ms", "held_ms"), 0)
        self.totals_mutex = threading.Lock()

    def count(self, **amounts):
        with self.totals_mutex:
            for name, amount in amounts.items():
                self.totals[name] += amount

    def back_off(self):
        self.count(retries=1)
        time.sleep(RETRY_DELAY)

    def call(self, method, body):
        deadline = now() + CALL_TIMEOUT
        while now() < deadline:
            with contextlib.suppress(Unavailable):
                return self.proxies.call(method, body, SILENCE_TIMEOUT)
            self.back_off()
        raise Unavailable(f"{method} timed out")

    def claim(self, name, timeout):
        """Returns a new claim in a session that has room for it."""
        namespace = namespace_of(name)
        deadline = now() + timeout
        if not self.mutex.acquire(timeout=timeout):
            raise Unavailable("no session is open")
        try:
            session = next((session for session in self.sessions if session.admits(namespace)), None)
            if not session:
                session = Session(self, namespace, max(deadline - now(), 0.1))
                self.sessions.append(session)
            return Claim(self, session, name)
        finally:
            self.mutex.release()

    def describe(self, name):
        if follows("name-holder"):
            with contextlib.suppress(Refused, Unavailable, IndexError):
                return f"held by {self.proxies.call('get-lock', {'name': name}, 2)['holders'][0]['client_id']}"
        return "held"

    def watch(self, name, is_prefix=False):
        """Yields complete batches."""
        body = {"name": name, "prefix": is_prefix}
        while True:
            with contextlib.suppress(Unavailable), self.proxies.post("watch", body, POLL_TIMEOUT) as stream:
                changes = []
                for line in stream:
                    part = json.loads(line[5:]) if line.startswith(b"data:") else {}
                    changes += part.get("changes", [])
                    if part.get("cursor"):
                        yield part | {"changes": changes}
                        changes = []
                        if follows("keep-cursor"):
                            body["cursor"] = part["cursor"]
            if not follows("resume-watch"):
                return
            self.back_off()

    def close(self):
        for session in self.sessions:
            if not session.has_ended:
                session.close()
