"""The library inside real Celery, gunicorn and uWSGI workers."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from conftest import NAME, wait_until
from lockstep import Client

WEB_APP = f"""
import atexit, threading

@atexit.register
def check_at_exit():
    if holds:
        print("held in the last exit handler:", holds[0].held, flush=True)

import lockstep

client = lockstep.Client(ttl=60)
holds = []

def join_and_leave():
    stop = threading.Event()

    def work(partition):
        partition.set_value("ready")
        stop.set()

    client.partitions("/ls/test/group", 4).run_until(stop, work)

def lock_at_exit():
    with client.lock("/ls/test/exit", timeout=10):
        print("locked at exit", flush=True)

def application(environ, start_response):
    join_and_leave()
    holds.append(client.lock("{NAME}").acquire())
    atexit.register(lock_at_exit)
    start_response("200 OK", [])
    return [b"held"]
"""

CELERY_APP = f"""
import celery, lockstep
from celery.exceptions import SoftTimeLimitExceeded

app = celery.Celery(broker="redis+socket:///proc/self/cwd/redis")
client = lockstep.Client(ttl=60)

@app.task(name="spin", soft_time_limit=0.1)
@client.lock("/ls/test/task/{{number}}")
def spin(hold, number):
    try:
        while True:
            with client.lock(f"{NAME}/{{number}}"):
                pass
    except SoftTimeLimitExceeded:
        print("interrupted with fence", hold.fence)
        raise

if __name__ == "__main__":
    for number in range(60):
        spin.delay(number)
"""


@contextlib.contextmanager
def serving(directory: Path, command: str, *descriptors: int) -> Iterator["subprocess.Popen[bytes]"]:
    """Run a program, which appends its output to the file `log`."""
    with (directory / "log").open("a") as log:
        process = subprocess.Popen(
            command.split(), cwd=directory, stdout=log, stderr=log, pass_fds=descriptors, process_group=0
        )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print((directory / "log").read_text())


@pytest.mark.parametrize(
    "command",
    [
        "gunicorn --bind fd://{} app",
        "gunicorn --bind fd://{} --preload --threads 4 app",
        "gunicorn --bind fd://{} --worker-class gevent app",
        "gunicorn --bind fd://{} --worker-class gevent --preload app",
        "uwsgi --http-socket fd://{} --die-on-term --master --module app",
        "uwsgi --http-socket fd://{} --die-on-term --master --lazy-apps --module app",
    ],
)
def test_web_worker_locks_and_releases_at_exit(lockstep_client: Client, tmp_path: Path, command: str) -> None:
    (tmp_path / "app.py").write_text(WEB_APP)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        serving(tmp_path, command.format(listener.fileno()), listener.fileno()) as process,
    ):
        with urllib.request.urlopen(f"http://127.0.0.1:{listener.getsockname()[1]}", timeout=30) as response:
            assert response.read() == b"held"
        assert lockstep_client.get(NAME).holder_count == 1
        # uWSGI skips the exit handlers of a worker that is still finishing its request.
        if command.startswith("uwsgi"):
            wait_until(lambda: "GET /" in (tmp_path / "log").read_text())
        process.terminate()
        assert process.wait(30) == 0
    log = (tmp_path / "log").read_text()
    assert "panic" not in log and "Traceback" not in log and "locked at exit" in log
    assert "held in the last exit handler: True" in log
    assert lockstep_client.list_locks("/ls/test") == []


@pytest.mark.parametrize("library", ["gevent.monkey.patch_all", "eventlet.monkey_patch"])
@pytest.mark.parametrize("is_preloaded", [False, True])
def test_green_threads_wait_for_each_other(lockstep_client: Client, library: str, is_preloaded: bool) -> None:
    patch = f"import {library.rpartition('.')[0]}; {library}()\n"
    script = WEB_APP + patch if is_preloaded else patch + WEB_APP
    script += f"""
join_and_leave()
with client.lock("{NAME}"):
    waiter = threading.Thread(target=client.lock("{NAME}")(lambda: print("granted")))
    waiter.start()
    while client.get("{NAME}").waiter_count == 0:
        pass
waiter.join()
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=30)
    assert (result.stdout, result.returncode) == ("granted\n", 0), result.stderr


def test_celery_soft_time_limit_leaks_no_lock(lockstep_client: Client, tmp_path: Path) -> None:
    (tmp_path / "tasks.py").write_text(CELERY_APP)
    log = tmp_path / "log"
    with serving(tmp_path, "redis-server --port 0 --unixsocket redis"):
        wait_until((tmp_path / "redis").exists)
        subprocess.run([sys.executable, "tasks.py"], cwd=tmp_path, check=True)
        with serving(tmp_path, "celery --app tasks worker --concurrency 2"):
            wait_until(lambda: log.read_text().count("raised unexpected: SoftTimeLimitExceeded") == 60, 90)
            wait_until(lambda: lockstep_client.list_locks("/ls/test") == [], 10)
    assert "interrupted with fence" in log.read_text()
