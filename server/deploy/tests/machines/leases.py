"""Clients that take and release leases through the nodes' proxies, and remember what was acknowledged."""

import contextlib
import enum
import http.client
import itertools
import json
import os
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from shell import wait

# Longer than the test, so that no lease expires.
TTL_MS = 3 * 3600 * 1000
OUTAGE_SECONDS_MAX = 900
RETRYABLE = {429, 503, 504}
BUSY = 423


class Violation(enum.Enum):
    GRANT_LOST = enum.auto()
    RELEASE_LOST = enum.auto()
    FENCE_NOT_HIGHER = enum.auto()


@dataclass
class Lease:
    key: str
    fence: int


class Client:
    """The only user of its namespace. It repeats each call until that is answered, so no outcome is unknown."""

    def __init__(self, namespace, hosts):
        self.path = f"/ls/{namespace}"
        tls = ssl.create_default_context(cafile="certs/ca.crt")
        tls.load_cert_chain("certs/app.crt", "certs/app.key")
        self.connections = itertools.cycle(http.client.HTTPSConnection(it, 7410, timeout=15, context=tls) for it in hosts)
        self.connection = next(self.connections)
        self.held = {}
        self.fences = {}
        self.violations = []
        self.grants = 0
        self.rounds = 0

    def call(self, method, **request):
        deadline = time.monotonic() + OUTAGE_SECONDS_MAX
        while time.monotonic() < deadline:
            with contextlib.suppress(OSError, http.client.HTTPException):
                self.connection.request("POST", f"/v1/{method}", json.dumps(request), {"content-type": "application/json"})
                response = self.connection.getresponse()
                body = response.read()
                if response.status not in RETRYABLE:
                    assert response.status in (200, BUSY), f"{method} {request}: {response.status} {body}"
                    return json.loads(body)
            self.connection.close()
            self.connection = next(self.connections)
            time.sleep(1)
        raise TimeoutError(f"{method} {request}")

    def acquire(self, name):
        key = os.urandom(16).hex()
        reply = self.call("acquire-lease", name=name, key=key, ttl_ms=TTL_MS)
        if reply["outcome"] != "OUTCOME_GRANTED":
            self.violations.append(Violation.RELEASE_LOST)
            return
        fence = int(reply["grant"]["fence"])
        if fence <= self.fences.get(name, 0):
            self.violations.append(Violation.FENCE_NOT_HIGHER)
        self.fences[name] = fence
        self.held[name] = Lease(key, fence)
        self.grants += 1

    def release(self, name):
        lease = self.held.pop(name, None)
        if lease and not self.call("release-lease", name=name, key=lease.key)["released"]:
            self.violations.append(Violation.GRANT_LOST)

    def work(self, stop):
        """Each round reuses one lock, and takes a new one. Half of the new ones are released a round later."""
        while not stop.is_set():
            self.acquire(f"{self.path}/reused")
            self.acquire(f"{self.path}/{self.rounds}")
            self.release(f"{self.path}/reused")
            if self.rounds % 2:
                self.release(f"{self.path}/{self.rounds - 1}")
            self.rounds += 1

    def audit(self):
        """Returns the violations so far, and those that show in the cluster's list of locks."""
        pages = [self.call("list-locks", path=self.path)]
        while token := pages[-1]["next_page_token"]:
            pages.append(self.call("list-locks", path=self.path, page_token=token))
        # The token of an exclusive lock is its fence.
        listed = {lock["name"]: int(lock["token"]) for page in pages for lock in page["locks"]}
        missing = [Violation.GRANT_LOST for name, lease in self.held.items() if listed.get(name) != lease.fence]
        revived = [Violation.RELEASE_LOST for name in listed if name not in self.held]
        return self.violations + missing + revived


class Load:
    """Runs the clients until `finish`."""

    def __init__(self, clients):
        self.clients = clients
        self.stop = threading.Event()
        threads = ThreadPoolExecutor(len(clients))
        self.workers = [threads.submit(client.work, self.stop) for client in clients]

    def await_progress(self, situation):
        targets = {client: client.rounds + 20 for client in self.clients}

        def has_progressed():
            for worker in self.workers:
                assert not worker.done(), worker.result()
            return all(client.rounds >= target for client, target in targets.items())

        wait(f"every client makes progress {situation}", has_progressed, 600)

    def finish(self):
        """Returns the violations of all clients."""
        self.stop.set()
        for worker in self.workers:
            worker.result()
        return [violation for client in self.clients for violation in client.audit()]
