"""A plain client of the proxy's HTTP API, as a conformance worker. LOCKSTEP_SKIP_RULE switches off one rule.

It exists to test the suite, so it opens a connection for each call, and a thread for each command.
"""

import base64
import contextlib
import http.client
import itertools
import json
import math
import os
import secrets
import ssl
import sys
import threading
import time
from pathlib import Path

RULES = """
    keep-alive retry-keep-alive leave-frozen-proxy check-deadline count-from-send add-waited stay-lost release-lost
    repeat-queued retry-acquire reopen-session follow-move bound-timeout cancel retry-release check-changes close
    exact-fence resume-watch name-holder verify-server reread-token
""".split()
# A proxy answers within 10 s while it can reach the cluster.
POLL_TIMEOUT = 15
RETRY_DELAY = 0.2
WAIT_MS_MAX = 86_400_000

now = time.monotonic


def setting(name):
    return os.environ.get(f"LOCKSTEP_{name}")


def follows(rule):
    assert rule in RULES
    return rule != setting("SKIP_RULE")


def emit(*words):
    os.write(sys.stdout.fileno(), f"{' '.join(map(str, words))}\n".encode())


def spawn(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


class Unavailable(Exception):
    """The call may have executed, and is safe to repeat."""


class Refused(Exception):
    """Its argument is the error's `reason`."""


class Busy(Exception):
    pass


class Proxies:
    def __init__(self):
        self.addresses = setting("PROXY").split(",")
        self.current = 0
        self.token = None
        self.tls = None
        if setting("TLS_CA"):
            self.tls = ssl.create_default_context(cafile=setting("TLS_CA"))
            if setting("TLS_CERT"):
                self.tls.load_cert_chain(setting("TLS_CERT"), setting("TLS_KEY"))
            if not follows("verify-server"):
                self.tls.check_hostname = False
                self.tls.verify_mode = ssl.CERT_NONE

    def headers(self):
        if setting("TOKEN_FILE") and (follows("reread-token") or not self.token):
            self.token = Path(setting("TOKEN_FILE")).read_text().strip()
        return {"content-type": "application/json"} | ({"authorization": f"Bearer {self.token}"} if self.token else {})

    @contextlib.contextmanager
    def post(self, method, body, timeout):
        """Makes one attempt. After a failure, the next one goes to another proxy."""
        index = self.current
        if self.tls:
            connection = http.client.HTTPSConnection(self.addresses[index], timeout=timeout, context=self.tls)
        else:
            connection = http.client.HTTPConnection(self.addresses[index], timeout=timeout)
        try:
            connection.request("POST", f"/v1/{method}", json.dumps(body), self.headers())
            response = connection.getresponse()
            if response.status in (408, 429, 503, 507):
                raise ConnectionError(json.load(response)["reason"])
            if response.status not in (200, 423):
                raise Refused(json.load(response)["reason"])
            yield response
        except (OSError, http.client.HTTPException) as error:
            if follows("leave-frozen-proxy") or not isinstance(error, TimeoutError):
                self.current = (index + 1) % len(self.addresses)
            raise Unavailable(error) from error
        finally:
            connection.close()

    def call(self, method, body, timeout=POLL_TIMEOUT):
        """Returns the reply, with the local deadline that it implies as `deadline`."""
        sent = now()
        with self.post(method, body, timeout) as response:
            reply = json.load(response)
        validity = reply.get("grant") or reply
        waited = validity.get("waited_ms", 0) / 1000 if follows("add-waited") else 0
        start = sent + waited if follows("count-from-send") else now()
        return reply | {"deadline": start + validity.get("valid_ms", 0) / 1000}


class Session:
    def __init__(self, proxies, namespace, timeout):
        self.proxies = proxies
        body = {"namespace": namespace, "client_id": "reference", "ttl_ms": int(setting("TTL_MS"))}
        reply = proxies.call("open-session", body, timeout)
        self.body = {"session": reply["session"]}
        self.interval = reply["ttl_ms"] / 3000
        self.deadline = reply["deadline"]
        self.request_ids = itertools.count(1)
        self.holds = []
        self.change_counter = "0"
        self.has_ended = False
        if follows("keep-alive"):
            spawn(self.keep_alive)

    def keep_alive(self):
        delay = self.interval
        while not self.has_ended:
            time.sleep(delay)
            try:
                reply = self.proxies.call("keep-alive", self.body, self.interval)
                self.deadline = max(self.deadline, reply["deadline"])
                if reply["change_counter"] != self.change_counter and follows("check-changes"):
                    self.check_holds()
                    self.change_counter = reply["change_counter"]
                delay = self.interval
            except Unavailable:
                delay = RETRY_DELAY
                if not follows("retry-keep-alive"):
                    return
            except Refused:
                self.has_ended = True

    def check_holds(self):
        # The reply says nothing about grants that arrive after the request is sent.
        holds = list(self.holds)
        reply = self.proxies.call("get-session", self.body, self.interval)
        claims = {int(claim["request_id"]): claim for claim in reply["claims"]}
        for hold in holds:
            claim = claims.get(hold.body["request_id"])
            hold.is_revoked = claim is None
            hold.is_release_requested = claim is not None and claim["release_requested"]


class Claim:
    """One request for a lock, and then its hold. It has a session, unless it is a lease."""

    def __init__(self, proxies, session, body):
        self.proxies = proxies
        self.session = session
        if session:
            self.body = body | session.body | {"request_id": next(session.request_ids)}
        else:
            self.body = body | {"key": secrets.token_hex(16)}
        self.grant = None
        self.lease_deadline = 0
        self.is_lost = self.is_revoked = self.is_release_requested = False

    def poll(self, wait_ms, timeout):
        reply = self.proxies.call(
            "acquire" if self.session else "acquire-lease", self.body | {"wait_ms": wait_ms}, timeout
        )
        if reply["outcome"] == "OUTCOME_GRANTED":
            self.grant = reply["grant"]
            self.lease_deadline = reply["deadline"]
            if self.session:
                self.session.holds.append(self)
        return reply["outcome"]

    def fence(self):
        deadline = self.session.deadline if self.session else self.lease_deadline
        is_late = now() >= deadline and follows("check-deadline")
        was_lost = self.is_lost and follows("stay-lost")
        self.is_lost = was_lost or is_late or self.is_revoked or bool(self.session and self.session.has_ended)
        if self.is_lost:
            return None
        return int(self.grant["fence"]) if follows("exact-fence") else int(float(self.grant["fence"]))

    def renew(self, ttl_ms):
        body = {"name": self.body["name"], "key": self.body["key"], "ttl_ms": ttl_ms}
        self.lease_deadline = self.proxies.call("renew-lease", body)["deadline"]

    def end(self):
        """Releases the hold or cancels the wait, however long that takes."""
        if not self.session:
            method, fields = "release-lease", ("name", "key")
        else:
            method, fields = "cancel", ("session", "request_id")
        while True:
            try:
                return self.proxies.call(method, {field: self.body[field] for field in fields})
            except Refused:
                return None
            except Unavailable:
                if not follows("retry-release"):
                    return None
                time.sleep(RETRY_DELAY)


class Acquisition:
    """The state of one ID. It makes a new claim whenever the previous one ends without a usable grant."""

    def __init__(self, client, id, name, mode, wait, value=""):
        self.client = client
        self.id = id
        self.body = {"name": name, "value": base64.b64encode(value.encode()).decode()}
        kind, _, number = mode.partition(":")
        if kind == "lease":
            self.body |= {"ttl_ms": int(number), "owner": "reference"}
        else:
            self.body |= {"mode": f"MODE_{kind.upper()}", "permits": int(number or 0)}
        self.until = now() + (math.inf if wait == "forever" else 0 if wait == "try" else int(wait) / 1000)
        self.claim = None
        self.is_done = False
        # Orders the reply of a cancel or release with the other events.
        self.mutex = threading.Lock()

    def run(self):
        try:
            while not self.is_done and not self.attempt():
                time.sleep(RETRY_DELAY)
        except Busy:
            self.report("busy", self.client.describe(self.body["name"]))
        except (Refused, Unavailable) as error:
            self.report("error", error)
        else:
            if self.is_done or self.notify():
                self.abandon()
            return
        self.abandon()

    def attempt(self):
        """Returns whether the lock is now held."""
        left = max(0, self.until - now())
        timeout = min(POLL_TIMEOUT, left + 3) if follows("bound-timeout") else POLL_TIMEOUT
        try:
            if not self.claim:
                session = None if "ttl_ms" in self.body else self.client.session(self.body["name"], timeout)
                self.claim = Claim(self.client.proxies, session, self.body)
            outcome = self.claim.poll(math.ceil(min(left * 1000, WAIT_MS_MAX)), timeout)
        except Unavailable:
            if now() >= self.until or not follows("retry-acquire"):
                raise
            return False
        except Refused as error:
            rule = {"SESSION_EXPIRED": "reopen-session", "SESSION_MOVED": "follow-move"}.get(str(error))
            if rule and follows(rule):
                self.claim.session.has_ended = True
            elif str(error) != "LOST":
                raise
            self.claim = None
            return False
        if outcome == "OUTCOME_QUEUED" and follows("repeat-queued"):
            return False
        if outcome == "OUTCOME_GRANTED" and (fence := self.claim.fence()):
            self.report("acquired", fence)
            return True
        if now() >= self.until:
            raise Busy
        self.abandon()
        self.claim = None
        return False

    def notify(self):
        """Reports a revoke request and the loss. Returns whether the hold must still be released."""
        is_reported = False
        while not self.is_done:
            if self.claim.fence() is None:
                self.report("lost", "the lock was lost")
                return follows("release-lost") and follows("stay-lost")
            if self.claim.is_release_requested and not is_reported:
                self.report("revoke-requested")
                is_reported = True
            time.sleep(0.05)
        return False

    def report(self, event, *words):
        with self.mutex:
            if not self.is_done:
                emit(event, self.id, *words)

    def abandon(self):
        if self.claim and follows("cancel"):
            spawn(self.claim.end)

    def finish(self, event):
        with self.mutex:
            self.is_done = True
        if event == "released":
            spawn(self.claim.end).join(2)
        else:
            self.abandon()
        emit(event, self.id)

    def renew(self, ttl_ms):
        try:
            self.claim.renew(int(ttl_ms))
            emit("renewed", self.id)
        except (Refused, Unavailable) as error:
            emit("error", self.id, error)


class Client:
    def __init__(self):
        self.proxies = Proxies()
        self.sessions = {}
        self.mutex = threading.Lock()

    def session(self, name, timeout):
        if not name.startswith("/ls/"):
            raise Refused("INVALID")
        namespace = name.split("/")[2]
        with self.mutex:
            if namespace not in self.sessions or self.sessions[namespace].has_ended:
                self.sessions[namespace] = Session(self.proxies, namespace, timeout)
            return self.sessions[namespace]

    def describe(self, name):
        if follows("name-holder"):
            with contextlib.suppress(Refused, Unavailable, IndexError):
                return f"held by {self.proxies.call('get-lock', {'name': name}, 2)['holders'][0]['client_id']}"
        return "held"

    def observe(self, id, name):
        leader = None
        while True:
            with contextlib.suppress(Unavailable), self.proxies.post("watch", {"name": name}, POLL_TIMEOUT) as stream:
                # Each stream starts with the current holds.
                value = "-"
                for line in stream:
                    batch = json.loads(line[5:]) if line.startswith(b"data:") else {}
                    for change in batch.get("changes", []):
                        value = base64.b64decode(change["held"]["value"]).decode() if "held" in change else "-"
                    if batch.get("cursor") and value != leader:
                        leader = value
                        emit("leader", id, leader)
            if not follows("resume-watch"):
                return
            time.sleep(RETRY_DELAY)

    def close(self):
        for session in list(self.sessions.values()):
            with contextlib.suppress(Refused, Unavailable):
                self.proxies.call("close-session", session.body, 2)


def main():
    client = Client()
    acquisitions = {}
    emit("ready")
    for line in sys.stdin:
        match line.split():
            case ["acquire", id, name, mode, wait]:
                acquisitions[id] = Acquisition(client, id, name, mode, wait)
                spawn(acquisitions[id].run)
            case ["campaign", id, name, value]:
                acquisitions[id] = Acquisition(client, id, name, "exclusive", "forever", value)
                spawn(acquisitions[id].run)
            case ["cancel", id]:
                spawn(acquisitions[id].finish, "cancelled")
            case ["release", id]:
                spawn(acquisitions[id].finish, "released")
            case ["fence", id]:
                emit("fence", id, acquisitions[id].claim.fence() or "none")
            case ["renew", id, ttl_ms]:
                spawn(acquisitions[id].renew, ttl_ms)
            case ["observe", id, name]:
                spawn(client.observe, id, name)
            case _:
                sys.exit(f"unknown command: {line}")
    for acquisition in acquisitions.values():
        acquisition.is_done = True
    if follows("close"):
        client.close()


if __name__ == "__main__":
    main()
