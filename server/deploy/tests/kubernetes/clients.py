"""Native and HTTP clients that hold locks and write through the Services, with the default TTL."""

import contextlib
import http.client
import itertools
import json
import secrets
import ssl
import subprocess
import threading
import time
import zlib

from shell import run, wait

# Each node of the first group leads one of these cells, and a split of the cells separates them.
NAMESPACES = [next(f"n{it}" for it in range(100) if zlib.crc32(f"n{it}".encode()) % 8 == cell) for cell in (0, 4, 5)]
RETRY_SECONDS = 90


class Clients(contextlib.AbstractContextManager):
    def __init__(self, release):
        self.proxy = f"lockstep-proxy.{release.namespace}.svc"
        options = f"--endpoints {release.endpoint} --tls-ca certs/ca.crt --tls-cert certs/ops.crt --tls-key certs/ops.key"
        run(f"lockstep policy apply /dev/stdin {options}", input='[principals."cert:ops"]\n[namespaces."*"]\nlock = ["cert:ops"]')
        self.lock = f"lockstep lock {options}"
        self.tls = ssl.create_default_context(cafile="certs/ca.crt")
        self.tls.load_cert_chain("certs/ops.crt", "certs/ops.key")
        self.is_stopping = threading.Event()
        self.failures = []
        self.broken_connections = []
        self.fences = {}
        self.grant_times = {}
        self.checked_at = time.monotonic()
        tasks = [self.hold_natively, self.hold_over_http, self.write_natively, self.write_over_http]
        self.threads = [threading.Thread(target=self.supervise, args=it, daemon=True) for it in itertools.product(tasks, NAMESPACES)]
        for thread in self.threads:
            thread.start()
        wait("the clients have locks", lambda: self.failures or len(self.fences) == len(self.threads))
        assert not self.failures, self.failures

    def __exit__(self, *_):
        self.is_stopping.set()
        for thread in self.threads:
            thread.join(RETRY_SECONDS)

    def supervise(self, task, namespace):
        name = f"/ls/{namespace}/{task.__name__}"
        try:
            task(name)
        except Exception as error:
            self.failures.append(f"{time.strftime('%T')} {name}: {error!r}")

    def record(self, name, fence):
        assert int(fence) > self.fences.get(name, 0), "a fence did not increase"
        self.fences[name] = int(fence)
        self.grant_times.setdefault(name, []).append(time.monotonic())

    def longest_pause(self):
        """Waits for every writer, and returns the most seconds between two grants of one, since the last call."""
        now = time.monotonic()
        writers = [times for name, times in self.grant_times.items() if "/write" in name]
        wait("all writers make progress", lambda: all(times[-1] > now for times in writers) or "/write" in str(self.failures))
        assert "/write" not in str(self.failures), self.failures
        pause = max(end - start for times in writers for start, end in itertools.pairwise(times) if end > self.checked_at)
        self.checked_at = time.monotonic()
        return pause

    def check(self, event):
        pause = self.longest_pause()
        assert not self.failures, f"{event}: grants paused for {pause:.1f} s, and {self.failures}"
        print(f"ok: {event}: no lock is lost, and grants are at most {pause:.1f} s apart", flush=True)

    def hold_natively(self, name):
        command = [*self.lock.split(), name, "--", "sh", "-c", "echo $LOCKSTEP_FENCE; exec cat"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            self.record(name, process.stdout.readline())
            while not self.is_stopping.wait(0.2):
                assert process.poll() is None, "the lock was lost"

    def write_natively(self, name):
        while not self.is_stopping.wait(1):
            output = run(f"{self.lock} --timeout {RETRY_SECONDS}s {name} -- printenv LOCKSTEP_FENCE")
            [fence] = filter(str.isdigit, output.splitlines())
            self.record(name, fence)

    def call(self, connection, method, **body):
        deadline = time.monotonic() + RETRY_SECONDS
        while time.monotonic() < deadline:
            try:
                connection.request("POST", f"/v1/{method}", json.dumps(body), {"content-type": "application/json"})
                response = connection.getresponse()
                reply = json.load(response)
                if response.status != 503:
                    assert response.status == 200, reply
                    return reply
            except (OSError, http.client.HTTPException) as error:
                self.broken_connections.append(f"{method}: {error!r}")
                connection.close()
            time.sleep(0.1)
        raise TimeoutError(method)

    def connect(self):
        return http.client.HTTPSConnection(self.proxy, 7410, timeout=15, context=self.tls)

    def hold_over_http(self, name):
        connection = self.connect()
        deadline = time.monotonic() + 10
        session = self.call(connection, "open-session", namespace=name.split("/")[2], client_id="test", ttl_ms=10000)["session"]
        self.record(name, self.call(connection, "acquire", session=session, name=name, request_id=1, wait_ms=10000)["grant"]["fence"])
        while not self.is_stopping.wait(3):
            sent_at = time.monotonic()
            reply = self.call(connection, "keep-alive", session=session)
            assert time.monotonic() < deadline, "the lock was lost"
            deadline = sent_at + (reply["waited_ms"] + reply["valid_ms"]) / 1000
        self.call(connection, "close-session", session=session)

    def write_over_http(self, name):
        connection = self.connect()
        while not self.is_stopping.wait(0.2):
            key = secrets.token_hex(16)
            self.record(name, self.call(connection, "acquire-lease", name=name, key=key, ttl_ms=RETRY_SECONDS * 1000)["grant"]["fence"])
            self.call(connection, "release-lease", name=name, key=key)
