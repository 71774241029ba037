import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any, TypeAlias

import pytest

from lockstep.testing import Server

NAME = "/ls/test/job"
BINARY = os.path.abspath(shutil.which(os.environ.get("LOCKSTEP_BINARY", "lockstep")) or "lockstep")
NOBODY = 65_534

Spawn: TypeAlias = Callable[[str], "subprocess.Popen[str]"]


def example(text: str) -> str:
    """Return the first Python block in docs/guide/python.md that contains `text`."""
    guide = (Path(__file__).parents[3] / "docs/guide/python.md").read_text()
    blocks: list[str] = re.findall(r"(?ms)^```python\n(.*?)^```", guide)
    return next(block for block in blocks if text in block)


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
def server(lockstep_server: Server) -> Server:
    return lockstep_server


@pytest.fixture(scope="module")
def postgres() -> Iterator[None]:
    # PostgreSQL refuses to run as root, and another user may have no access to the target directory.
    with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("PG")]:
            patch.delenv(name)
        patch.setenv("PGHOST", directory)
        patch.setenv("PGUSER", "postgres")
        options: dict[str, Any] = {"cwd": directory}
        if os.getuid() == 0:
            os.chown(directory, NOBODY, NOBODY)
            options.update(user=NOBODY, group=NOBODY)
        subprocess.run(
            ["initdb", "-D", "data", "-A", "trust", "-U", "postgres", "-E", "UTF8", "-N"],
            check=True,
            **options,
        )
        command = ["postgres", "-D", "data", "-c", "listen_addresses=", "-k", directory]
        with subprocess.Popen(command, **options) as process:
            try:
                wait_until(lambda: subprocess.run(["pg_isready", "--quiet"]).returncode == 0)
                yield
            finally:
                process.send_signal(signal.SIGQUIT)


@pytest.fixture
def spawn(server: Server) -> Iterator[Spawn]:
    """Runs a script that has `client`, whose TTL is too long for an expiry to pass as a release."""
    processes = []

    def start(script: str) -> "subprocess.Popen[str]":
        prelude = "import asyncio, os, sys, threading, time, lockstep\n"
        prelude += f"NAME = {NAME!r}\nclient = lockstep.Client(ttl=60)\n"
        # Python 3.12 warns about any fork in a process with threads.
        flags = ["-u", "-W", "error", "-W", "ignore:This process:DeprecationWarning"]
        command = [sys.executable, *flags, "-c", prelude + textwrap.dedent(script)]
        pipe = subprocess.PIPE
        processes.append(subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True))
        return processes[-1]

    yield start
    for process in processes:
        with process:
            process.kill()


def wait_until(condition: Callable[[], object], timeout: float = 30) -> None:
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, "the condition stayed false"
        time.sleep(0.02)


def read_until(stream: IO[str] | None, text: str) -> str:
    """Return the next line that contains `text`."""
    skipped = []
    for line in stream or ():
        if text in line:
            return line
        skipped.append(line)
    pytest.fail(f"the output ended without {text!r}:\n{''.join(skipped)}")
