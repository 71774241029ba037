import os
import re
import shutil
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, TypeAlias

import pytest

from lockstep.testing import Server

NAME = "/ls/test/job"
BINARY = os.path.abspath(shutil.which(os.environ.get("LOCKSTEP_BINARY", "lockstep")) or "lockstep")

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
