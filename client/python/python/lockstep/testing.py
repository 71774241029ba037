"""pytest fixtures that run a real Lockstep server. Installing the package makes them available.

They need the `lockstep` binary, on `PATH` or named by `LOCKSTEP_BINARY`.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import Self

import pytest

from ._arguments import integer
from ._async import AsyncClient
from ._base import BaseClient, Duration, clients, seconds
from ._records import LockInfo
from ._sync import Client
from ._wait import block

__all__ = ["Server", "lockstep_async_client", "lockstep_client", "lockstep_server"]

_START_TIMEOUT = 60
_CLUSTER_VARIABLES = ("LOCKSTEP_CLUSTER_ID", "LOCKSTEP_TLS_", "LOCKSTEP_TOKEN_FILE", "LOCKSTEP_AUTH_TOKEN")
_NOTIFY_TIMEOUT = 10

# The endpoints of the servers that are running.
_running: set[str] = set()


class Server:
    """An empty, single-node `lockstep dev` cluster on a free port."""

    endpoints: str
    """The address to pass to a client."""

    def __init__(self, binary: str | os.PathLike[str] | None = None, *, cells: int = 1) -> None:
        cells = integer(cells, "cells")
        name = os.fspath(binary or os.environ.get("LOCKSTEP_BINARY") or "lockstep")
        if (program := shutil.which(name)) is None:
            raise FileNotFoundError(f"cannot run {name}; add it to PATH, or set LOCKSTEP_BINARY to its path")
        with contextlib.ExitStack() as cleanup:
            data = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="lockstep-test-"))
            layout = ["--replicas=1", f"--cells={cells}"]
            command = [program, "dev", *layout, "--listen=127.0.0.1:0", f"--data={data}"]
            self._process = cleanup.enter_context(
                subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
            )
            cleanup.callback(self._process.kill)
            self.endpoints = self._read_endpoints()
            _running.add(self.endpoints)
            cleanup.callback(_running.discard, self.endpoints)
            self._client = cleanup.enter_context(Client(self.endpoints, client_id="test", trust_env=False))
            # This client must outlast any `capture`.
            clients.discard(self._client)
            # Wait for a leader, so that short timeouts in tests mean what they say.
            self._client.get("/ls/test/ready")
            self._cleanup = cleanup.pop_all()

    def _read_endpoints(self) -> str:
        watchdog = threading.Timer(_START_TIMEOUT, self._process.kill)
        watchdog.start()
        try:
            for line in self._process.stdout or ():
                if line.startswith("endpoints: "):
                    return line.split()[1]
        finally:
            watchdog.cancel()
            watchdog.join()
        raise RuntimeError(f"lockstep dev failed to start (exit code {self._process.wait()}); see its stderr")

    @contextlib.contextmanager
    def capture(self) -> Iterator[None]:
        """Redirect this process's clients to this server, whatever cluster they are configured for.

        This covers existing and new clients, except those of another `Server`. After the block, they raise
        `ClosedError` until the next capture. Subprocesses find the server in `LOCKSTEP_ENDPOINTS`.
        """
        if BaseClient._on_create:
            raise RuntimeError("another server is capturing the clients; end that capture first")
        with pytest.MonkeyPatch.context() as patch:
            for name in [name for name in os.environ if name.startswith(_CLUSTER_VARIABLES)]:
                patch.delenv(name)
            patch.setenv("LOCKSTEP_ENDPOINTS", self.endpoints)
            patch.setattr(BaseClient, "_on_create", self._capture)
            try:
                for client in list(clients):
                    self._capture(client)
                yield
            finally:
                for client in self._clients():
                    client._redirect([])

    def _capture(self, client: BaseClient) -> None:
        other_servers = _running - {self.endpoints}
        if not client._is_closed and other_servers.isdisjoint(client._settings.endpoints):
            client._redirect([self.endpoints])

    def _clients(self) -> list[BaseClient]:
        return [client for client in list(clients) if self.endpoints in client._settings.endpoints]

    def revoke(self, name: str, *, force: bool = True) -> None:
        """End all holds of a lock, or without `force` ask for their release.

        Returns once this process's holds have been notified. A lease is not notified.
        """
        holds = [hold for it in self._clients() for hold, names in it._holds().items() if name in names]
        for holder in self._client.get(name).holders:
            self._client.revoke(name, holder.token, holder.session, force=force)
        for hold in holds:
            if not hold.is_inherited():
                block(hold.ending(timedelta(), not force), _NOTIFY_TIMEOUT)

    def wait_for(self, name: str, *, holders: int = 1, waiters: int = 0, timeout: Duration = 10) -> LockInfo:
        """Block until a lock has exactly these numbers of holders and waiters, or raise `TimeoutError`."""
        holders = integer(holders, "holders")
        waiters = integer(waiters, "waiters")
        limit = seconds(timeout)
        started_at = time.monotonic()
        while True:
            lock = self._client.get(name)
            if (lock.holder_count, lock.waiter_count) == (holders, waiters):
                return lock
            if limit is not None and time.monotonic() - started_at > limit:
                raise TimeoutError(f"expected {name} to have {holders} holders and {waiters} waiters: {lock}")
            time.sleep(0.01)

    @contextlib.contextmanager
    def outage(self) -> Iterator[None]:
        """Freeze the server for the duration of a `with` block."""
        self._process.send_signal(signal.SIGSTOP)
        try:
            os.waitpid(self._process.pid, os.WUNTRACED)
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def close(self) -> None:
        """Stop the server and delete its data."""
        self._cleanup.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


@pytest.fixture
def lockstep_server() -> Iterator[Server]:
    """A new server for each test. All clients use it, including module-level ones; see `Server.capture`."""
    with Server() as server, server.capture():
        yield server


@pytest.fixture
def lockstep_client(lockstep_server: Server) -> Iterator[Client]:
    """A blocking client of `lockstep_server`."""
    with Client(lockstep_server.endpoints) as client:
        yield client


@pytest.fixture
def lockstep_async_client(lockstep_server: Server) -> AsyncClient:
    """An asyncio client of `lockstep_server`. It works with any event loop and any async test plugin."""
    return AsyncClient(lockstep_server.endpoints)
