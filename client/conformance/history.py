"""Clients that call the HTTP API at random, and record what they saw in the format of checker/model.go."""

import collections
import http.client
import json
import random
import secrets
import ssl
import time

from cluster import PROXIES

NAMESPACE = "history"
LOCKS = [f"/ls/{NAMESPACE}/{name}" for name in ("a", "b", "c")]
# Nothing may expire. A lease outlasts the run, and a session has the longest TTL, which outlasts any fault.
LEASE_MS = 3_600_000
SESSION_MS = 60_000
# Shorter than any fault, so that clients abandon requests that may still execute.
ATTEMPT_SECONDS = 1
REPEATABLE_STATUSES = (408, 429, 503, 507)


class Client:
    """Makes one call at a time, and holds at most one lock."""

    def __init__(self, number, cluster, seed, last_seen):
        """All clients share `last_seen`, which maps each lock to the last holder that a read has reported."""
        self.history = collections.defaultdict(list)
        self.failed_attempts = 0
        self.unknown_writes = 0
        self.may_lease = True
        self.is_leasing = True
        self._number = number
        self._rng = random.Random(f"{seed}/{number}")
        self._last_seen = last_seen
        tls = ssl.create_default_context(cafile=cluster.directory / "certs/ca.crt")
        tls.load_cert_chain(cluster.directory / "certs/app.crt", cluster.directory / "certs/app.key")
        self._proxies = [
            http.client.HTTPSConnection(cluster.addresses[proxy], timeout=ATTEMPT_SECONDS, context=tls)
            for proxy in PROXIES
        ]
        self._request_id = 0

    def run(self, stop):
        self._open_session()
        while not stop.is_set():
            self.is_leasing = self.may_lease
            name = self._rng.choice(LOCKS)
            self._read(name)
            if name in self._last_seen and self._rng.random() < 0.1:
                self._call("keep-alive", session=self._session)
                # The hold has ended, or belongs to another client.
                self._release(name, int(self._last_seen[name]["token"]))
            if self.is_leasing and self._rng.random() < 0.5:
                self._use_lease(name)
            else:
                self._use_session(name)

    def _open_session(self):
        _, reply = self._call("open-session", namespace=NAMESPACE, client_id=str(self._number), ttl_ms=SESSION_MS)
        self._session = reply["session"]

    def _use_session(self, name):
        self._request_id += 1
        op = self._try("try", "acquire", name, session=self._session, request_id=self._request_id)
        if op["result"] == "moved":
            self._open_session()
        elif op["result"] == "granted":
            self._read(name)
            self._release(name, op["token"])

    def _use_lease(self, name):
        key = secrets.token_hex(16)
        op = self._try("try-lease", "acquire-lease", name, key=key, ttl_ms=LEASE_MS, owner=str(self._number))
        if op["result"] != "granted":
            return
        self._read(name)
        renewal, reply = self._call("renew-lease", name=name, key=key, ttl_ms=LEASE_MS)
        self._record(name, "renew-lease", renewal | grant_of(reply))
        release, reply = self._call("release-lease", name=name, key=key)
        self._record(name, "release-lease", release | release_of(reply, op["token"]))

    def _try(self, kind, method, name, **request):
        shared = self._rng.random() < 0.5
        op, reply = self._call(method, name=name, mode="MODE_SHARED" if shared else "MODE_EXCLUSIVE", **request)
        op |= {"shared": shared} | grant_of(reply)
        # A failed try ends a lease's key, so its repeat gets LOST.
        if op["result"] == "OUTCOME_TIMED_OUT" or (op["result"] == "LOST" and kind == "try-lease"):
            op["result"] = "busy"
        elif op["result"] == "SESSION_MOVED":
            op["result"] = "moved"
        self._record(name, kind, op)
        return op

    def _release(self, name, token):
        op, reply = self._call("release", session=self._session, name=name, token=token)
        self._record(name, "release", op | release_of(reply, token))

    def _read(self, name):
        seen = self._last_seen.get(name)
        if seen and self._rng.random() < 0.5:
            kind = "check"
            op, reply = self._call("check-token", name=name, token=seen["token"], session_id=seen["session_id"])
            op |= {"token": int(seen["token"]), "latestToken": int(reply.get("latest_token", 0))}
            if "current" in reply:
                op["result"] = "current" if reply["current"] else "stale"
        else:
            kind = "get"
            op, reply = self._call("get-lock", name=name)
            op["holders"] = []
            for holder in reply.get("holders", []):
                op["holders"].append({"client": int(holder["client_id"])} | numbers_of(holder))
                self._last_seen[name] = holder
        self._record(name, kind, op | {"fenceFloor": int(reply.get("fence_floor", 0))})

    def _record(self, name, kind, op):
        self.history[name].append(op | {"kind": kind, "client": self._number})

    def _call(self, method, **request):
        """Repeats a request until it has a definite reply. Returns the operation so far, and that reply."""
        time.sleep(self._rng.uniform(0, 0.08))
        if self._rng.random() < 0.1:
            self._proxies.reverse()
        op = {"start": time.monotonic_ns(), "repeated": False}
        deadline = time.monotonic() + SESSION_MS / 2000
        is_read = method in ("get-lock", "check-token")
        was_unknown = False
        while time.monotonic() < deadline:
            if is_read:
                # Failed attempts had no effect, and including them could hide a stale read.
                op["start"] = time.monotonic_ns()
            status, reply = self._attempt(method, request)
            if status and status not in REPEATABLE_STATUSES:
                self.unknown_writes += was_unknown and method.startswith(("acquire", "release"))
                result = reply.get("reason") or reply.get("outcome") or "ok"
                return op | {"end": time.monotonic_ns(), "result": result}, reply
            was_unknown |= reply["reason"] == "OUTCOME_UNKNOWN"
            op["repeated"] = True
            self.failed_attempts += 1
            self._proxies.reverse()
            time.sleep(0.05)
        raise TimeoutError(f"{method} got no definite reply; the last one was {reply}")

    def _attempt(self, method, request):
        proxy = self._proxies[0]
        reason = "NOT_SENT"
        try:
            proxy.request("POST", f"/v1/{method}", json.dumps(request), {"content-type": "application/json"})
            reason = "OUTCOME_UNKNOWN"
            response = proxy.getresponse()
            return response.status, json.load(response)
        except (OSError, http.client.HTTPException) as error:
            proxy.close()
            return None, {"reason": reason, "detail": repr(error)}


def numbers_of(hold):
    return {"token": int(hold["token"]), "fence": int(hold["fence"])}


def grant_of(reply):
    return {"result": "granted"} | numbers_of(reply["grant"]) if reply.get("grant") else {}


def release_of(reply, token):
    if "released" not in reply:
        return {"token": token}
    return {"token": token, "result": "released" if reply["released"] else "not held"}
