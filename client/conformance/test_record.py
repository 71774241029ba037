"""The runbook's query for past holders, on the output of its recorder. `.ci/machines` runs both under systemd."""

import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator

import pytest

from cluster import BINARY, DOCS, EPOCH, NODES, OWNER, Cluster, clean_environment, paused, wait_until
from driver import only

NAME = "/ls/shop/import"
RUNBOOK = (DOCS / "ops/runbook.md").read_text()
EXEC_START = re.search(r"(?s)ExecStart=(.*?[^\\])\n", RUNBOOK)[1].replace("\\\n", " ").replace("$$", "$")
QUERY = re.search(rf"(?s)name={NAME} .*?\n(.*?)```", RUNBOOK)[1]
# The query answers only for times that are 20 s away from a gap.
MARGIN_SECONDS = 22
UNKNOWN = "unknown"


class Recorder:
    """Runs the unit's command, and keeps its lines in the format of `journalctl --output short-unix`."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.lines: list[str] = []
        cluster.install("ca.crt", "certs/ca.crt")
        cluster.install("token", "reader.token")
        (cluster.directory / "lockstep").symlink_to(BINARY)

    def start(self) -> None:
        variables = {
            "PATH": f"{self.cluster.directory}:{os.environ['PATH']}",
            "CREDENTIALS_DIRECTORY": str(self.cluster.directory),
            "LOCKSTEP_ENDPOINTS": self.cluster.join(NODES),
        }
        self.process = subprocess.Popen(
            shlex.split(EXEC_START),
            env=clean_environment() | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            start_new_session=True,
        )
        with self.listing():
            threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        for line in self.process.stdout:
            self.lines.append(f"{time.time():.6f} host sh[1]: {line}")

    def stop(self) -> None:
        os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def count(self, text: str) -> int:
        return "".join(self.lines).count(text)

    @contextlib.contextmanager
    def listing(self) -> Iterator[None]:
        """Waits until the block has made the recorder list the current holders."""
        before = self.count('{"state"')
        yield
        wait_until(lambda: self.count('{"state"') > before, "the recorder has listed no holders", 60)

    def query(self, at: float, name: str = NAME) -> dict | str:
        script = f"journalctl() {{ cat; }}; name={name} time={int(at)}\n{QUERY}"
        return json.loads(subprocess.check_output(["sh", "-c", script], input="".join(self.lines).encode()))

    def holders(self, at: float, name: str = NAME) -> list[str] | str:
        answer = self.query(at, name)
        return answer if answer == UNKNOWN else sorted(hold["client_id"] for hold in answer["holders"])

    def await_answers(self) -> None:
        end = time.time() + MARGIN_SECONDS
        wait_until(lambda: float(self.lines[-1].split()[0]) > end, "the recorder is silent", 60)


def moment(after: float = 2) -> float:
    """Returns a time whose whole second is clear of the changes before and after this call."""
    time.sleep(after)
    now = time.time()
    time.sleep(1)
    return now


@pytest.fixture
def cluster(tmp_path):
    with contextlib.closing(Cluster(tmp_path)) as cluster:
        cluster.create()
        yield cluster


@pytest.fixture
def recorder(cluster):
    recorder = Recorder(cluster)
    cluster.block("/ls/shop/older")
    recorder.start()
    yield recorder
    recorder.stop()
    (cluster.directory / "record.log").write_text("".join(recorder.lines))


def test_record_names_exclusive_shared_and_expired_holders(cluster, recorder):
    before_start = time.time() - 60
    free = moment(MARGIN_SECONDS)
    release = cluster.block(NAME)
    exclusive = moment()
    release()
    release = cluster.block(NAME, "--shared")
    cluster.operate(f"lease acquire {NAME} --shared --ttl 10s --owner brief --key-file brief.key")
    shared = moment()
    wait_until(lambda: recorder.count('"expired"'), "the lease has not expired")
    expired = moment()
    release()
    released = moment()
    assert recorder.holders(released) == UNKNOWN
    recorder.await_answers()

    assert recorder.holders(before_start) == UNKNOWN
    assert recorder.holders(free, "/ls/shop/older") == [OWNER]
    answers = [recorder.holders(at) for at in (free, exclusive, shared, expired, released)]
    assert answers == [[], [OWNER], [OWNER, "brief"], [OWNER], []]
    assert recorder.query(free)["next"][0]["held"]["client_id"] == OWNER


@only("python")
def test_record_keeps_the_second_hold_of_a_session(cluster, recorder, start):
    release = cluster.block(NAME)
    worker = start(ttl=30)
    for id in "ab":
        worker.send(f"acquire {id} {NAME} shared 60000")
    cluster.await_waiters(NAME, 2)
    release()
    for id in "ab":
        worker.expect(id, "acquired")
    time.sleep(MARGIN_SECONDS)
    worker.ask("set-value a changed", "value-set")
    both = moment()
    worker.release("a")
    one = moment()
    worker.release("b")
    none = moment()
    recorder.await_answers()

    answers = [sorted(hold["value"] for hold in recorder.query(at)["holders"]) for at in (both, one, none)]
    assert answers == [["", "changed"], [""], []]


def test_record_recovers_from_a_slow_first_contact(cluster, recorder):
    recorder.stop()
    with cluster.frozen(*NODES):
        restart = threading.Thread(target=recorder.start)
        restart.start()
        wait_until(lambda: recorder.count("no response from"), "the recorder has not reported the delay")
    restart.join()
    cluster.block(NAME)
    held = moment(MARGIN_SECONDS)
    recorder.await_answers()

    assert recorder.holders(held) == [OWNER]


def stopped(cluster, recorder):
    recorder.stop()
    yield
    recorder.start()


def frozen(cluster, recorder):
    with paused(recorder.process):
        yield
    # As the unit's `RuntimeMaxSec` does.
    time.sleep(6)
    recorder.stop()
    recorder.start()


def unreachable(cluster, recorder):
    with cluster.frozen(*NODES):
        yield
    wait_until(lambda: recorder.count("reachable again"), "the outage has not ended", 60)


def restored(cluster, recorder):
    cluster.operate("snapshot save latest.backup")
    with recorder.listing(), cluster.killed(*NODES):
        yield
        for node in NODES:
            (cluster.directory / node).rename(cluster.directory / f"{node}-old")
        cluster.restore(f"latest.backup --epoch {EPOCH + 1} --grace 0s")
    wait_until(lambda: recorder.count("reachable again"), "the outage has not ended", 60)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("fault", [stopped, frozen, unreachable, restored])
def test_record_has_no_answer_in_a_gap(cluster, recorder, fault):
    cluster.block(NAME)
    before = moment(MARGIN_SECONDS)
    recorder.await_answers()
    with contextlib.contextmanager(fault)(cluster, recorder):
        start = time.time()
        # The middle of this gap is beyond the margin of both ends.
        time.sleep(55)
        end = time.time()
    after = moment(MARGIN_SECONDS + 5)
    recorder.await_answers()

    assert recorder.holders(before) == [OWNER]
    assert [recorder.holders(at) for at in (start, (start + end) / 2, end)] == [UNKNOWN] * 3
    assert recorder.holders(after) == ([] if fault is restored else [OWNER])


def query_burst(script: str, holds: int, asked: int) -> list[str]:
    """Runs a query on a journal with that many ended holds at second 1040. Returns the lines of its stderr."""
    texts = {second: ["tick"] for second in range(1000, 1090, 5)}
    texts[1000] = [json.dumps({"state": {"revision": "1"}})]
    bodies = [{"name": NAME, "session": "s", "acquire_id": f"{id:05}", "revision": "2"} for id in range(holds)]
    events = [{kind: body} for body in bodies for kind in ("held", "ended")]
    texts[1040] = [json.dumps(event) for event in events]
    journal = "".join(f"{second:010}.000000 host sh[1]: {text}\n" for second in texts for text in texts[second])
    script = f"journalctl() {{ cat; }}; name={NAME} time={asked}\n{script}"
    done = subprocess.run(["sh", "-c", script], input=journal, capture_output=True, text=True, check=True)
    assert json.loads(done.stdout) == {"holders": [], "next": events if asked < 1040 else []}
    return done.stderr.splitlines()


@pytest.mark.parametrize("asked", [1030, 1060], ids=["following", "past"])
def test_query_state_does_not_grow_with_the_number_of_holds(asked: int) -> None:
    """jq copies the state for each line, so a growing state would make the query quadratic."""
    traced = QUERY.replace("| .last = $now", "| (tojson | length | debug) as $size | .last = $now")
    few, many = (max(json.loads(line)[1] for line in query_burst(traced, holds, asked)) for holds in (2, 200))
    assert many == few


def test_query_memory_does_not_grow_with_the_number_of_holds() -> None:
    """An object keeps the slots of its deleted keys, and jq copies those too."""
    report = "import resource, sys; print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss, file=sys.stderr)"
    measured = f"{QUERY}exec {shlex.join([sys.executable, '-c', report])}"
    few_kib, many_kib = (int(query_burst(measured, holds, 1060)[0]) for holds in (2, 20_000))
    assert many_kib < few_kib + 1024
