"""A pool of workers that share partitions, as their `started` and `stopped` events describe it."""

import time

from cluster import wait_until
from driver import TIMEOUT


class Member:
    """One `partitions` or `lead` command. Its ID is also its address."""

    def __init__(self, worker, id):
        self.worker = worker
        self.id = id
        self._running = {}
        self._starts = []

    def _update(self):
        for kind, text in self.worker.take_all(self.id, "started"):
            if kind == "started":
                index, fence = map(int, text.split())
                assert index not in self._running, f"{self.id} runs partition {index} twice"
                self._running[index] = fence
                self._starts.append((index, fence))
            else:
                assert self._running.pop(int(text), None), f"{self.id} stopped partition {text} without starting it"

    @property
    def running(self):
        """The fence of each partition whose work has not returned."""
        self._update()
        return dict(self._running)

    @property
    def starts(self):
        """The index and fence of every run so far."""
        self._update()
        return list(self._starts)

    def send(self, command, *arguments):
        self.worker.send(" ".join(map(str, [command, self.id, *arguments])))

    def leave(self):
        self.send("leave")
        self.expect_left()

    def expect_left(self):
        self.worker.expect(self.id, "left")
        assert not self.running, f"{self.id} left before its work returned"

    def fence(self, index):
        self.send("partition-fence", index)
        text = self.worker.expect(self.id, "partition-fence").text.removeprefix(f"{index} ")
        return None if text == "none" else int(text)

    def checkpoints(self):
        """Returns the fence of each checkpoint that was saved since the last call."""
        attempts = (event.text.split() for event in self.worker.take_all(self.id, "checkpoint"))
        return {int(index): int(fence) for index, fence in attempts if fence != "none"}

    def warnings(self, text):
        return sum(text in line for line in self.worker.log.read_text().splitlines())

    def await_warning(self, text):
        wait_until(lambda: self.warnings(text), f"{self.id} has not logged {text!r}")


class Pool:
    def __init__(self, cluster, name):
        self.name = name
        self.members_lock = f"{name}/members"
        self.partitions_lock = f"{name}/partitions"
        self._cluster = cluster
        self._members = []

    def start(self, worker, count, style="prompt", worker_id=None):
        member = Member(worker, f"{worker.language}{len(self._members)}")
        self._members.append(member)
        member.send("partitions", self.name, count, member.id, style, *([worker_id] if worker_id else []))
        return member

    def join(self, worker, count, style="prompt", worker_id=None):
        """Like `start`, but waits for the member's hold, which fixes its rank."""
        known = set(self.sessions())
        member = self.start(worker, count, style, worker_id)

        def has_joined():
            worker.expect_nothing(member.id)
            return set(self.sessions()) - known

        wait_until(has_joined, f"{member.id} has not joined")
        return member

    def sessions(self):
        return [holder["session"] for holder in self._cluster.holders(self.members_lock)]

    def values(self):
        return [holder["value"] for holder in self._cluster.holders(self.members_lock)]

    def await_values(self, *values, timeout=TIMEOUT):
        wait_until(lambda: self.values() == list(values), f"the members' values are not {values}", timeout)

    def slots(self):
        """Returns the address and fence of each slot's holder, according to the cluster."""
        return {row["slot"]: (row["value"], int(row["fence"])) for row in self._cluster.holders(self.partitions_lock)}

    def runs(self):
        """Counts how often any work has started."""
        return sum(len(member.starts) for member in self._members)

    def settle(self, shares, *, after=None, timeout=TIMEOUT):
        """Waits until each member runs its share, and the cluster has just those holds and no waits. Returns `slots`.

        All fences must exceed those in `after`, which is an earlier result.
        """
        floor = max(fence for _, fence in after.values()) if after else 0
        slots = {}

        def is_settled():
            nonlocal slots
            slots = {index: (member.id, fence) for member in shares for index, fence in member.running.items()}
            return (
                all(len(member.running) == share for member, share in shares.items())
                and len(slots) == sum(shares.values())
                and all(fence > floor for _, fence in slots.values())
                and slots == self.slots()
                and not self._cluster.waiters(self.partitions_lock)
            )

        wait_until(is_settled, f"the pool has not settled at {list(shares.values())}", timeout)
        return slots

    def expect_no_change(self, seconds):
        def state():
            return self.sessions(), self.slots(), self.runs(), [member.running for member in self._members]

        before = state()
        time.sleep(seconds)
        assert state() == before, "the pool has changed"

    def revoke(self, lock, options=""):
        """Revokes the newest hold of one of the pool's locks. Returns the slots that its token stands for."""
        holds = [(row["token"], row["session"], row["slot"]) for row in self._cluster.holders(lock)]
        token, session, _ = holds[-1]
        self._cluster.operate(f"revoke {lock} {token} --session {session} {options}")
        return {slot for *id, slot in holds if id == [token, session]}


def moved(before, after):
    """Returns the partitions that have another hold, which must have a higher fence."""
    indexes = {index for index in before if before[index] != after[index]}
    assert all(after[index][1] > before[index][1] for index in indexes), "a fence has not increased"
    return indexes
