"""Starts a worker and speaks the protocol in README.md. Each violation is an `AssertionError`."""

import collections
import contextlib
import os
import queue
import subprocess
import threading
import time
from pathlib import Path

import pytest

from cluster import FOLLOWERS, NODES, PROXIES, clean_environment, with_files

LANGUAGES = ("go", "node", "java", "python", "rust")
# These connect to the nodes. The others connect to proxies.
NATIVE = ("python", "rust")
HTTP = ("go", "node", "java", "reference")
# A notification can overtake a reply, so these kinds of event have queues of their own.
QUEUES = {
    "lost": "lost",
    "revoke-requested": "revoke-requested",
    "started": "work",
    "stopped": "work",
    "checkpoint": "checkpoint",
}
# Seconds to wait for an event that is due at once. Generous, because the machine may be busy.
TIMEOUT = 20

Event = collections.namedtuple("Event", "kind text")


def only(*languages):
    """Limits a case to the languages that its rule applies to."""
    return pytest.mark.parametrize("start", languages, indirect=True)


# The reference worker has no partitions or election loop.
libraries = only(*LANGUAGES)


class Worker:
    def __init__(
        self,
        language,
        cluster,
        *,
        ttl=6,
        servers=None,
        nodes=FOLLOWERS,
        proxies=PROXIES,
        files=None,
        stderr=None,
        **settings,
    ):
        """`ttl` is in seconds. The worker sees `files`, as in `with_files`. A descriptor in `stderr` replaces its log.

        A native client starts at one of `nodes`. It discovers the rest, so its `servers` are all nodes.
        `settings` override `LOCKSTEP_*` variables, and None removes one.
        """
        self.language = language
        self.endpoints = servers or (nodes if language in NATIVE else proxies)
        self.servers = servers or (NODES if language in NATIVE else proxies)
        settings = {
            "ENDPOINTS" if language in NATIVE else "PROXY": cluster.join(self.endpoints),
            "TTL_MS": ttl * 1000,
            "TLS_CA": "certs/ca.crt",
            "TOKEN_FILE": "app.token",
            **settings,
        }
        variables = {f"LOCKSTEP_{key}": str(value) for key, value in settings.items() if value is not None}
        self.log = cluster.directory / f"{language}-{time.monotonic_ns()}.log"
        self.transcript = []
        self._queues = {}
        command = [Path(os.environ["LOCKSTEP_WORKERS"]) / f"{language}-worker"]
        with open(self.log, "w") as log:
            self.process = subprocess.Popen(
                with_files(files, command),
                cwd=cluster.directory,
                group=cluster.client_gid,
                env=clean_environment() | variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr or log,
                encoding="utf-8",
            )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _queue(self, id, kind=None):
        return self._queues.setdefault((id, QUEUES.get(kind)), queue.SimpleQueue())

    def _read(self):
        for line in self.process.stdout:
            self.transcript.append(f"{time.monotonic():.3f} < {line.strip()}")
            kind, id, text = (*line.strip().split(" ", 2), "", "")[:3]
            self._queue(id, kind).put(Event(kind, text))

    def send(self, command):
        self.transcript.append(f"{time.monotonic():.3f} > {command}")
        print(command, file=self.process.stdin, flush=True)

    def expect(self, id, *kinds, timeout=TIMEOUT):
        """Returns the next reply for `id`, which must be one of `kinds`, or its next notification of one kind."""
        expected = f"{self.language}: expected {' or '.join(kinds)} for {id!r}"
        try:
            event = self._queue(id, kinds[0]).get(timeout=timeout)
        except queue.Empty:
            raise AssertionError(f"{expected}, got nothing in {timeout} s") from None
        assert event.kind in kinds, f"{expected}, got {event.kind} {event.text}"
        return event

    def expect_nothing(self, id, kind=None):
        events = self._queue(id, kind)
        assert events.empty(), f"{self.language}: expected nothing for {id!r}, got {' '.join(events.get())}"

    def take_all(self, id, kind=None):
        """Returns the events that have arrived in the queue of `kind`, without waiting."""
        events = self._queue(id, kind)
        return [events.get() for _ in range(events.qsize())]

    def ask(self, command, *kinds, timeout=TIMEOUT):
        self.send(command)
        return self.expect(command.split()[1], *kinds, timeout=timeout)

    def acquire(self, id, name, mode="exclusive", wait="try", limits=""):
        """Returns the fence of an acquire that must succeed."""
        return int(self.ask(f"acquire {id} {name} {mode} {wait} {limits}".strip(), "acquired").text)

    def release(self, id):
        self.ask(f"release {id}", "released")

    def fence(self, id):
        text = self.ask(f"fence {id}", "fence").text
        return None if text == "none" else int(text)

    def expect_held(self, id, fence):
        self.expect_nothing(id, "lost")
        assert self.fence(id) == fence, f"{self.language}: {id!r} no longer has its fence"

    def expect_no_fence(self, id):
        assert self.fence(id) is None, f"{self.language}: {id!r} has a stale fence"

    def kill(self):
        self.process.kill()
        self.process.wait()
        self._reader.join(TIMEOUT)
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.close()


class Workers:
    """Starts one test's workers when called. After the test, it kills them and prints what they said."""

    def __init__(self, cluster, language, **settings):
        self.language = language
        self._cluster = cluster
        self._settings = settings
        self._workers = []

    def __call__(self, language=None, **settings):
        worker = Worker(language or self.language, self._cluster, **self._settings, **settings)
        self._workers.append(worker)
        worker.expect("", "ready", timeout=60)
        return worker

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for worker in self._workers:
            worker.kill()
        token = (self._cluster.directory / "app.token").read_text().strip()
        for worker in self._workers:
            output = "\n".join([*worker.transcript, worker.log.read_text()])
            print(f"--- {worker.language} worker", output, sep="\n")
            assert token not in output, f"{worker.language}: the token was printed"
