"""The cron job, the migration and the hung leader of docs/guide/recipes.md, each under its fault."""

import contextlib
import os
import shlex
import signal
import subprocess
import time
from pathlib import Path

import pytest

from cluster import BINARY, DOCS, NODES, PROXIES, clean_environment, wait_until
from postgres import snippet

MIGRATION_LOCK = "/ls/shop/migrate"
LEADER_LOCK = "/ls/shop/scheduler"
LEADER_TTL = 30


def recipe(name):
    return snippet("recipes.md", name)


class Hosts:
    """Runs scripts as the tenant `shop`, in one directory."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.directory = cluster.directory / "hosts"
        self.directory.mkdir()
        (self.directory / "lockstep").symlink_to(BINARY)
        self._processes = []

    def install(self, name, text):
        (self.directory / name).write_text(text)
        (self.directory / name).chmod(0o755)

    def start(self, script, **variables):
        certs = self.cluster.directory / "certs"
        environment = clean_environment() | {
            "PATH": f"{self.directory}:{os.environ['PATH']}",
            "LOCKSTEP_ENDPOINTS": self.cluster.join(NODES),
            "LOCKSTEP_PROXY": self.cluster.join(PROXIES),
            "LOCKSTEP_TLS_CA": certs / "ca.crt",
            "LOCKSTEP_TLS_CERT": certs / "shop.crt",
            "LOCKSTEP_TLS_KEY": certs / "shop.key",
        }
        command = ["sh", "-c", script]
        process = subprocess.Popen(command, cwd=self.directory, env=environment | variables, start_new_session=True)
        self._processes.append(process)
        return process

    def lines(self, name):
        path = self.directory / name
        return path.read_text().splitlines() if path.exists() else []

    def await_line(self, name, line):
        wait_until(lambda: line in self.lines(name), f"{name} lacks {line!r}", 60)

    def close(self):
        for process in self._processes:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


@pytest.fixture
def hosts(documented_cluster):
    with contextlib.closing(Hosts(documented_cluster)) as hosts:
        yield hosts


def exit_codes(processes):
    return sorted(process.wait(90) for process in processes)


# The job runs until the file `finish` exists.
REPORT = """#!/bin/sh
echo "start $1" >> runs
echo "$LOCKSTEP_FENCE" >> fences
for _ in $(seq 600); do
    [ ! -e finish ] || { echo "end $1" >> runs; exit; }
    sleep 0.2
done
exit 1
"""


def start_cron(hosts, now, is_fenced=False):
    """Starts the script on three hosts."""
    *claim, job = recipe("cron.sh").splitlines()
    script = "\n".join([*claim, recipe("cron-fenced.sh") if is_fenced else job])
    if not (hosts.directory / "report.sh").exists():
        hosts.install("report.sh", REPORT)
        hosts.install("date", '#!/bin/sh\nexec /bin/date -d "$NOW" "$@"\n')
    return [hosts.start(script, NOW=f"2026-01-01 {now}") for _ in range(3)]


def runs(*hours):
    return [f"{event} 2026-01-01T{hour}" for hour in hours for event in ("start", "end")]


def test_periodic_job_runs_once_per_period_through_an_outage(hosts):
    hosts.install("finish", "")
    assert exit_codes(start_cron(hosts, "03:00")) == [0, 75, 75]
    with hosts.cluster.killed(*NODES):
        late = start_cron(hosts, "03:59")
        due = start_cron(hosts, "04:00")
        # Longer than the default timeout.
        time.sleep(12)
    assert exit_codes(late) == [75, 75, 75]
    assert exit_codes(due) == [0, 75, 75]
    assert hosts.lines("runs") == runs("03", "04")


@pytest.mark.parametrize(("is_fenced", "outage"), [(False, 15), (True, 30)])
def test_periodic_job_survives_an_outage_while_it_runs(hosts, is_fenced, outage):
    started = start_cron(hosts, "03:00", is_fenced)
    hosts.await_line("runs", "start 2026-01-01T03")
    wait_until(lambda: sum(host.poll() == 75 for host in started) == 2, "the other hosts are still running")
    with hosts.cluster.killed(*NODES):
        time.sleep(outage)
    assert exit_codes(start_cron(hosts, "03:30", is_fenced)) == [75, 75, 75]
    hosts.install("finish", "")
    assert exit_codes(started) == [0, 75, 75]
    assert hosts.lines("runs") == runs("03")


def test_second_lock_fences_a_periodic_job_and_prevents_an_overlap(hosts):
    slow = start_cron(hosts, "03:00", is_fenced=True)
    hosts.await_line("runs", "start 2026-01-01T03")
    following = start_cron(hosts, "04:00", is_fenced=True)
    hosts.cluster.await_waiter("/ls/shop-jobs/report")
    hosts.install("finish", "")
    assert exit_codes(slow) == exit_codes(following) == [0, 75, 75]
    assert hosts.lines("runs") == runs("03", "04")
    first, second = map(int, hosts.lines("fences"))
    assert first < second


# Makes an update of `product`, or its commit, wait while the test holds `GATE`.
GATE = "SELECT pg_advisory_xact_lock(1)"
PAUSE = """
CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER pause AFTER UPDATE ON product INITIALLY {} FOR EACH ROW EXECUTE FUNCTION pause();
"""
BLOCKED = "wait_event_type = 'Lock'"
# An index build waits for this statement's transaction.
WRITE = "LOCK product IN ROW EXCLUSIVE MODE"


@pytest.fixture
def shop(database, hosts):
    database.query("CREATE TABLE product AS SELECT 1 AS price;" + recipe("version.sql"))
    database.query("ALTER DATABASE postgres SET default_transaction_isolation = 'repeatable read'")
    hosts.install("migrate.sql", recipe("migrate.sql") + recipe("index.sql"))
    return database


def migrate(hosts, shop):
    return hosts.start("exec " + recipe("migrate.sh"), **shop.variables)


def stop_migration(hosts, process, fault):
    if fault == "revoke":
        [holder] = hosts.cluster.holders(MIGRATION_LOCK)
        hosts.cluster.operate(f"revoke {MIGRATION_LOCK} {holder['token']}")
    else:
        process.terminate()
    assert process.wait(60) == (76 if fault == "revoke" else 143)


def expect_migrated(shop):
    assert shop.query("SELECT price, version FROM product, schema_version") == "100|2"
    assert shop.query("SELECT indisvalid FROM pg_index WHERE indrelid = 'product'::regclass") == "t"


@pytest.mark.parametrize("fault", ["sigterm", "revoke"])
@pytest.mark.parametrize("pause", ["IMMEDIATE", "DEFERRED"], ids=["in_statement", "in_commit"])
def test_stopped_migration_is_applied_once(hosts, shop, pause, fault):
    shop.query(PAUSE.format(pause))
    with shop.transaction(GATE):
        first = migrate(hosts, shop)
        shop.await_backends(1, BLOCKED)
        stop_migration(hosts, first, fault)
        second = migrate(hosts, shop)
        shop.await_backends(2, BLOCKED)
    assert second.wait(60) == 0
    expect_migrated(shop)
    assert migrate(hosts, shop).wait(60) == 0
    expect_migrated(shop)


def test_migration_waits_for_a_stopped_holders_index_build(hosts, shop):
    with shop.transaction(WRITE):
        first = migrate(hosts, shop)
        shop.await_backends(1, BLOCKED)
        stop_migration(hosts, first, "sigterm")
        second = migrate(hosts, shop)
        shop.await_backends(1, "query LIKE 'DO %advisory_lock%'")
    assert second.wait(60) == 0
    expect_migrated(shop)
    assert "deadlock" not in shop.log.read_text()


def test_migration_replaces_an_invalid_index(hosts, shop):
    with shop.transaction(WRITE):
        first = migrate(hosts, shop)
        shop.await_backends(1, BLOCKED)
        shop.query(f"SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE {BLOCKED}")
        assert first.wait(60) == 3
    assert shop.query("SELECT indisvalid FROM pg_index WHERE indrelid = 'product'::regclass") == "f"
    assert migrate(hosts, shop).wait(60) == 0
    expect_migrated(shop)


@pytest.mark.parametrize("name", ["migrate.sql", "index.sql"])
def test_migration_with_a_stale_fence_fails(hosts, shop, name):
    hosts.install("migrate.sql", recipe(name))
    shop.query(f"SELECT lockstep_fence('{MIGRATION_LOCK}', {2**63 - 1})")
    assert migrate(hosts, shop).wait(60) == 3
    assert shop.query("SELECT price, version, to_regclass('product_price') FROM product, schema_version") == "1|0|"


# Each step writes the replica's name. While the file NAME.hang exists, it first hangs, but the event loop does not.
REPLICA = """
import { spawn } from "node:child_process";
import { once } from "node:events";
import { appendFileSync, existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { leadInSteps } from "./leader.mjs";

const { NAME, LIBRARY, LOCK } = process.env;
const { Client } = await import(LIBRARY);
const log = (line) => appendFileSync(NAME, `${line}\\n`);

async function step(lease) {
  const { fence, key } = lease;
  const psql = spawn("psql", ["-XqtA", "-v", "ON_ERROR_STOP=1"], { stdio: ["pipe", "ignore", "inherit"] });
  const exited = once(psql, "exit");
  const begin = `BEGIN; SELECT lockstep_fence('${LOCK}', ${fence});\\n`;
  const hang = existsSync(`${NAME}.hang`);
  const hangsInTransaction = hang && process.env.HANG === "in_transaction";
  if (hangsInTransaction) psql.stdin.write(begin);
  if (hang) log("hung");
  for (let i = 0; i < 2000 && hang && existsSync(`${NAME}.hang`); i++) await sleep(100);
  psql.stdin.end(`${hangsInTransaction ? "" : begin} INSERT INTO work VALUES ('${NAME}', ${fence}, '${key}'); COMMIT;`);
  const [code] = await exited;
  // A rejected write does not throw, so only the recipe can end the term.
  log(code === 0 ? "stored" : "rejected");
  return false;
}

const stop = new AbortController();
process.on("SIGTERM", () => stop.abort());
const client = new Client();
await leadInSteps(client, step, stop.signal);
await client.close();
"""


@pytest.fixture
def start_replica(hosts, database):
    database.query("CREATE TABLE work (replica text, fence bigint, key text, id serial)")
    database.query("ALTER DATABASE postgres SET idle_in_transaction_session_timeout = '20s'")
    hosts.install("leader.mjs", recipe("leader"))
    hosts.install("replica.mjs", REPLICA)
    # Building the worker also builds the library, and chooses the version of Node.js.
    wrapper = Path(os.environ["LOCKSTEP_WORKERS"]) / "node-worker"
    _exec, node, _worker = shlex.split(wrapper.read_text(), comments=True)
    variables = database.variables | {"LOCK": LEADER_LOCK, "LIBRARY": str(DOCS.parent / "client/node/dist/index.js")}

    def start(name, hang=""):
        return hosts.start(f"exec {shlex.quote(node)} replica.mjs", NAME=name, HANG=hang, **variables)

    return start


def await_terms(database, *replicas, timeout=60):
    """Waits until the stored writes come from these terms, which must have their own keys and must not interleave."""
    terms = "SELECT replica FROM work GROUP BY fence, replica ORDER BY fence"
    wait_until(lambda: tuple(database.query(terms).split()) == replicas, f"the terms are not {replicas}", timeout)
    assert int(database.query("SELECT count(DISTINCT key) FROM work")) == len(replicas)
    fences = [int(fence) for fence in database.query("SELECT fence FROM work ORDER BY id").split()]
    assert fences == sorted(fences)


@pytest.mark.parametrize("hang", ["before_write", "in_transaction"])
def test_node_standby_replaces_a_hung_leader_that_wakes_later(hosts, database, start_replica, hang):
    start_replica("a", hang)
    await_terms(database, "a")
    standby = start_replica("b")
    hosts.cluster.await_waiter(LEADER_LOCK)
    hosts.install("a.hang", "")
    hosts.await_line("a", "hung")
    await_terms(database, "a", "b")

    (hosts.directory / "a.hang").unlink()
    hosts.cluster.await_waiter(LEADER_LOCK)
    assert hosts.lines("a")[-2:] == ["hung", "rejected"]
    await_terms(database, "a", "b")

    standby.terminate()
    assert standby.wait(20) == 0
    # The lease is released, so the next term does not wait for its expiry.
    await_terms(database, "a", "b", "a", timeout=LEADER_TTL - 10)


def test_node_leader_renews_while_idle_and_obeys_a_revoke(hosts, database, start_replica):
    start_replica("a")
    await_terms(database, "a")
    start_replica("b")
    hosts.cluster.await_waiter(LEADER_LOCK)
    time.sleep(LEADER_TTL + 5)
    await_terms(database, "a")
    [holder] = hosts.cluster.holders(LEADER_LOCK)
    hosts.cluster.operate(f"revoke {LEADER_LOCK} {holder['token']}")
    await_terms(database, "a", "b", timeout=LEADER_TTL - 10)


def test_node_leader_stops_when_a_renewal_fails(hosts, database, start_replica):
    start_replica("a")
    await_terms(database, "a")
    with hosts.cluster.killed(*NODES):
        steps = len(hosts.lines("a"))
        # Longer than a renewal's timeout.
        time.sleep(15)
        # A step may have been in progress.
        assert len(hosts.lines("a")) <= steps + 1
    await_terms(database, "a", "a")
