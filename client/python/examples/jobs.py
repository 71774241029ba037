"""Workers that process a PostgreSQL job table, fenced per row. See docs/guide/partitions.md.

LOCKSTEP_ENDPOINTS selects the cluster. PGHOST, PGDATABASE and libpq's other variables select the database.
"""

import argparse
import functools
import logging
import signal
import threading
import time
import zlib

import psycopg
from psycopg_pool import ConnectionPool

import lockstep

WORKER_POOL = "/ls/example/jobs"

SCHEMA = """
CREATE TABLE example_jobs (
    id      bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    key     text NOT NULL,
    key_crc bigint NOT NULL,  -- Unlike the partition, this does not depend on the count.
    fence   bigint NOT NULL DEFAULT 0,
    done    boolean NOT NULL DEFAULT false
);
CREATE INDEX ON example_jobs (id) WHERE NOT done;
CREATE TABLE example_results (
    id     bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    job    bigint NOT NULL REFERENCES example_jobs,
    result text NOT NULL
);
"""

# Records the fence and reads the job in one step. Taking only the oldest job keeps each key's jobs in order.
# PostgreSQL checks the outer conditions again if it has to wait for the previous owner's transaction.
CLAIM = """
UPDATE example_jobs SET fence = %(fence)s
WHERE id = (SELECT min(id) FROM example_jobs WHERE NOT done AND mod(key_crc, %(count)s) = %(index)s)
    AND NOT done AND fence <= %(fence)s
RETURNING id, key
"""

FINISH = """
UPDATE example_jobs SET done = true WHERE id = %(job)s AND fence = %(fence)s
"""


def process(key: str) -> str:
    """The application's work. It can run more than once for a job, but only one result is committed."""
    time.sleep(0.1)
    return f"invoice for {key}"


def claim(pool: ConnectionPool, index: int, count: int, fence: int) -> tuple[int, str] | None:
    with pool.connection() as database:
        return database.execute(CLAIM, {"index": index, "count": count, "fence": fence}).fetchone()


def finish(pool: ConnectionPool, job: int, result: str, fence: int) -> bool:
    """Commit the result, unless a later owner has claimed the job."""
    with pool.connection() as database, database.transaction():
        if database.execute(FINISH, {"job": job, "fence": fence}).rowcount == 0:
            return False
        database.execute("INSERT INTO example_results (job, result) VALUES (%s, %s)", (job, result))
    return True


def work(pool: ConnectionPool, partition: lockstep.Partition) -> None:
    while not partition.stop_requested:
        fence = partition.fence
        if claimed := claim(pool, partition.index, partition.count, fence):
            job, key = claimed
            if not finish(pool, job, process(key), fence):
                logging.warning("%s: job %d has a later owner; discarding the result", partition, job)
                return
            logging.info("%s: job %d is done", partition, job)
        else:
            partition.wait_stop_requested(1)


def configure(database: psycopg.Connection) -> None:
    database.autocommit = True
    # A worker that pauses inside a transaction keeps its row locked, which would block the next owner.
    database.execute("SET idle_in_transaction_session_timeout = '5s'")


def run_worker(count: int, id: str | None) -> None:
    stop = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stop.set())
    with lockstep.Client() as client, ConnectionPool(configure=configure, open=False) as pool:
        # A worker that cannot reach the database must not take partitions.
        pool.wait()
        client.partitions(WORKER_POOL, count, id=id).run_until(stop, functools.partial(work, pool))


def add_jobs(number: int) -> None:
    keys = (f"customer-{job % 100}" for job in range(number))
    rows = ((key, zlib.crc32(key.encode())) for key in keys)
    with psycopg.connect() as database:
        database.cursor().executemany("INSERT INTO example_jobs (key, key_crc) VALUES (%s, %s)", rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("init", help="create the tables")
    commands.add_parser("add", help="add jobs").add_argument("number", type=int)
    worker = commands.add_parser("work", help="process jobs until SIGTERM or Ctrl-C")
    worker.add_argument("--partitions", type=int, default=16)
    worker.add_argument("--id", help="a name that is unique to this worker, and survives its restarts")
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    logging.getLogger("psycopg").setLevel(logging.WARNING)
    match arguments.command:
        case "init":
            with psycopg.connect() as database:
                database.execute(SCHEMA)
        case "add":
            add_jobs(arguments.number)
        case "work":
            run_worker(arguments.partitions, arguments.id)


if __name__ == "__main__":
    main()
