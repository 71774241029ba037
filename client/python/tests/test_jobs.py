"""examples/jobs.py against a real PostgreSQL, with the example's own timeouts."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TypeAlias

import psycopg
import pytest
from psycopg_pool import ConnectionPool

from conftest import Spawn, read_until, wait_until
from lockstep import partition_of
from lockstep.testing import Server

Process: TypeAlias = "subprocess.Popen[str]"

PROGRAM = Path(__file__).parents[1] / "examples/jobs.py"
FENCED = PROGRAM.read_text()
UNFENCED = re.sub(r" AND fence <?= %\(fence\)s", "", FENCED)


@pytest.fixture
def database(postgres: None) -> Iterator[psycopg.Connection]:
    with psycopg.connect(autocommit=True) as connection:
        connection.execute("DROP TABLE IF EXISTS example_results, example_jobs")
        run("init")
        yield connection


def run(*arguments: str) -> None:
    subprocess.run([sys.executable, PROGRAM, *arguments], check=True)


def results(database: psycopg.Connection) -> list[str]:
    return [row[0] for row in database.execute("SELECT result FROM example_results ORDER BY id")]


def start_job(spawn: Spawn, source: str, count: int) -> Process:
    """Start a worker that reads each job's result from stdin, and wait until it has claimed a job."""
    worker = spawn(f"""
        example = {{"__name__": "jobs"}}
        exec({source!r}, example)
        example["process"] = lambda key: input("claimed\\n")
        sys.argv[1:] = ["work", "--partitions={count}"]
        example["main"]()
    """)
    read_until(worker.stdout, "claimed")
    return worker


def finish_job(worker: Process, result: str) -> None:
    print(result, file=worker.stdin, flush=True)


def pause(worker: Process) -> None:
    worker.send_signal(signal.SIGSTOP)
    os.waitpid(worker.pid, os.WUNTRACED)


def stop(*workers: Process) -> None:
    for worker in workers:
        worker.terminate()
        errors = worker.communicate(timeout=30)[1]
        assert worker.returncode == 0, errors


@pytest.mark.parametrize("new_count", [4, 7])
@pytest.mark.parametrize(
    "source, expected", [(FENCED, ["new"]), (UNFENCED, ["stale", "new"])], ids=["fenced", "unfenced"]
)
def test_only_the_fence_stops_a_paused_owner(
    database: psycopg.Connection, spawn: Spawn, new_count: int, source: str, expected: list[str]
) -> None:
    assert partition_of("customer-0", 4) != partition_of("customer-0", 7)
    run("add", "1")
    old = start_job(spawn, source, 4)
    pause(old)
    new = start_job(spawn, source, new_count)
    # The stale result arrives while the job is not done, so nothing but the fence can reject it.
    finish_job(old, "stale")
    old.send_signal(signal.SIGCONT)
    stop(old)
    finish_job(new, "new")
    stop(new)
    assert results(database) == expected


@pytest.mark.parametrize("new_count", [4, 7])
def test_owner_paused_in_a_transaction_neither_blocks_nor_commits(
    database: psycopg.Connection, spawn: Spawn, new_count: int
) -> None:
    run("add", "1")
    old = start_job(spawn, FENCED, 4)
    with database.transaction():
        # This stops the worker after it has passed the fence and locked the job's row.
        database.execute("LOCK example_results")
        finish_job(old, "stale")
        wait_until(lambda: database.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount)
        pause(old)
    with pytest.raises(psycopg.errors.LockNotAvailable):
        database.execute("SELECT FROM example_jobs FOR UPDATE NOWAIT")
    new = start_job(spawn, FENCED, new_count)
    old.send_signal(signal.SIGCONT)
    read_until(old.stderr, "failed while stopping")
    finish_job(new, "new")
    stop(old, new)
    assert results(database) == ["new"]


@pytest.mark.parametrize("source", [FENCED, UNFENCED], ids=["fenced", "unfenced"])
def test_only_the_fence_stops_a_late_claim(database: psycopg.Connection, source: str) -> None:
    example: dict[str, Any] = {"__name__": "jobs"}
    exec(source, example)
    example["add_jobs"](2)
    with ConnectionPool(open=False) as pool:
        first, restarted, late = (example["claim"](pool, 0, 1, fence) for fence in (2, 2, 1))
    assert first == restarted == (1, "customer-0")
    assert late == (None if source == FENCED else first)


def test_rolling_change_of_the_count_commits_each_job_once_and_in_order(
    database: psycopg.Connection, spawn: Spawn, server: Server
) -> None:
    def start(count: int) -> Process:
        command = [sys.executable, str(PROGRAM), "work", f"--partitions={count}"]
        return spawn(f"os.execv(sys.executable, {command!r})")

    old = [start(4), start(4)]
    server.wait_for("/ls/example/jobs/members", holders=2, timeout=30)
    new = [start(7), start(7)]
    for worker in new:
        read_until(worker.stderr, "another count")
    run("add", "400")
    for worker in old:
        read_until(worker.stderr, "is done")
        stop(worker)
    for worker in new:
        read_until(worker.stderr, "is done")
    wait_until(lambda: len(results(database)) >= 400)
    stop(*new)
    committed = "SELECT job FROM example_results r JOIN example_jobs j ON job = j.id ORDER BY key, r.id"
    added = "SELECT id FROM example_jobs ORDER BY key, id"
    assert database.execute(committed).fetchall() == database.execute(added).fetchall()


def test_guide_quotes_the_example() -> None:
    guide = (Path(__file__).parents[3] / "docs/guide/partitions.md").read_text()
    claim, finish = re.findall(r"(?ms)^```sql\n(.*?)^```", guide)
    assert claim in FENCED and finish in FENCED
