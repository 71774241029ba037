"""An application in each language, which a fault or an operator's procedure must not disturb."""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from driver import LANGUAGES, Workers
from pool import Pool

# The libraries' default.
TTL = 10


class Application:
    """Holds a lock and a lease, and keeps taking another lock, which it watches."""

    def __init__(self, worker, name):
        self.worker = worker
        self.name = f"{name}-{worker.language}"
        self.holds = {
            "lock": worker.acquire("lock", f"{self.name}/lock"),
            "lease": worker.acquire("lease", f"{self.name}/lease", f"lease:{TTL * 1000}"),
        }
        self.grants = []
        worker.ask(f"watch watch {self.name}", "reset")

    def run(self, cluster, faults_ended):
        while not faults_ended.wait(0.3):
            self.worker.ask(f"renew lease {TTL * 1000}", "renewed")
            turn = f"turn{len(self.grants)}"
            self.grants.append(self.worker.acquire(turn, self.name))
            self.worker.release(turn)
            for id, fence in self.holds.items():
                self.worker.expect_held(id, fence)
        for id, fence in self.holds.items():
            assert [int(holder["fence"]) for holder in cluster.holders(f"{self.name}/{id}")] == [fence]
        for fence in self.grants:
            assert self.worker.expect("watch", "held").text == f"{self.name} {fence}:0:"
            assert self.worker.expect("watch", "ended").text == f"{self.name} released"


@contextlib.contextmanager
def undisturbed(cluster, name, languages=LANGUAGES, **settings):
    """Runs an application, a standby and a partition in each language during a block. Yields the workers."""
    pool = Pool(cluster, name)
    election = f"{name}-election"
    faults_ended = threading.Event()
    with Workers(cluster, None, ttl=TTL, **settings) as start, ThreadPoolExecutor(len(languages)) as executor:
        workers = [start(language) for language in languages]
        members = [pool.join(worker, len(workers)) for worker in workers]
        shares = dict.fromkeys(members, 1)
        before = pool.settle(shares), pool.runs()
        workers[0].acquire("leader", election)
        for worker in workers:
            worker.send(f"acquire standby {election} shared forever")
        cluster.await_waiters(election, len(workers))
        try:
            runs = [executor.submit(Application(worker, name).run, cluster, faults_ended) for worker in workers]
            yield workers
            # Long enough for a session to expire, and then for a worker to give up a silent watch.
            time.sleep(2.5 * TTL)
        finally:
            faults_ended.set()
        errors = [run.exception() for run in runs if run.exception()]
        if errors:
            raise ExceptionGroup("applications have failed", errors)
        assert (pool.settle(shares), pool.runs()) == before, "work has moved"
        workers[0].release("leader")
        for worker in workers:
            worker.expect("standby", "acquired")
        for member in members[:-1]:
            member.leave()
        pool.settle({members[-1]: len(workers)})
