"""Workers contend for one lock while they are paused, and while leaders and proxies are killed."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from cluster import PROXIES, paused
from driver import LANGUAGES, Workers

TTL = 3


@dataclass
class Read:
    """A worker considered `fence` valid at some instant between `sent` and `received`, on the suite's clock."""

    holder: str
    fence: int
    sent: float
    received: float


class Contender:
    def __init__(self, label, worker, name):
        self.label = label
        self.worker = worker
        self.name = name
        self.grants = []
        self.reads = []

    def run(self, faults_ended):
        """Takes turns until one that started after the faults succeeds."""
        for turn in itertools.count():
            is_last = faults_ended.is_set()
            if self.take_turn(f"turn{turn}", ("exclusive", f"lease:{TTL * 1000}")[turn % 2]) and is_last:
                return
            assert turn < 1000, f"{self.label} keeps failing"

    def take_turn(self, id, mode):
        holder = f"{self.label} {id}"
        sent = time.monotonic()
        # An error means that the lock was lost before the worker could read its fence.
        event = self.worker.ask(f"acquire {id} {self.name} {mode} forever", "acquired", "error", timeout=90)
        if event.kind == "error":
            time.sleep(0.1)
            return False
        self.grants.append(Read(holder, int(event.text), sent, time.monotonic()))
        if len(self.grants) == 3:
            with paused(self.worker.process):
                time.sleep(TTL + 2)
                sent = time.monotonic()
                self.worker.send(f"fence {id}")
            self.record(holder, sent, self.worker.expect(id, "fence"))
        for _ in range(3):
            time.sleep(0.03)
            sent = time.monotonic()
            self.record(holder, sent, self.worker.ask(f"fence {id}", "fence"))
        self.worker.ask(f"release {id}", "released", "error")
        return True

    def record(self, holder, sent, event):
        if event.text != "none":
            self.reads.append(Read(holder, int(event.text), sent, time.monotonic()))


def check_history(grants, reads):
    fences = {grant.holder: grant.fence for grant in grants}
    assert len(set(fences.values())) == len(grants), "two grants have the same fence"
    assert min(fences.values()) > 2**53
    assert all(read.fence == fences[read.holder] for read in reads), "a hold's fence has changed"
    # Once a fence has been used, no lower one may be granted or valid.
    for earlier, later in itertools.permutations(grants + reads, 2):
        if earlier.received < later.sent:
            assert earlier.fence <= later.fence, f"validity overlaps: {later} follows {earlier}"


def contend(cluster, workers, name):
    contenders = [Contender(f"{worker.language}-{i}", worker, name) for i, worker in enumerate(workers)]
    faults_ended = threading.Event()
    with ThreadPoolExecutor(len(contenders)) as pool:
        runs = [pool.submit(contender.run, faults_ended) for contender in contenders]
        try:
            cluster.await_waiter(name)
            for round in range(20):
                for server in (cluster.leader(name), PROXIES[round % 2]):
                    with cluster.killed(server):
                        time.sleep(1.5)
                if round >= 3 and all(len(contender.grants) > 3 for contender in contenders):
                    break
        finally:
            faults_ended.set()
        for run in runs:
            run.result()
    assert all(len(contender.grants) > 3 and contender.reads for contender in contenders), "a worker was starved"
    grants = [grant for contender in contenders for grant in contender.grants]
    reads = [read for contender in contenders for read in contender.reads]
    print(f"{len(grants)} grants and {len(reads)} valid reads in {round + 1} rounds of kills")
    check_history(grants, reads)


def test_one_language_contends(cluster, start, name):
    contend(cluster, [start(ttl=TTL) for _ in range(2)], name)


def test_all_languages_contend(cluster, name):
    with Workers(cluster, None) as start:
        contend(cluster, [start(language, ttl=TTL) for language in LANGUAGES], name)
