"""The state of one ID: waiting for its locks, holding them, and ending them."""

import math
import os
import sys
import threading

from client import CALL_TIMEOUT, Claim, encode, fence_of, namespace_of
from clock import now
from rules import follows
from transport import POLL_TIMEOUT, Refused, Unavailable, spawn

WAIT_MS_MAX = 86_400_000
WAIT_MARGIN = 2
RELEASE_TIMEOUT = 2


def emit(*words):
    os.write(sys.stdout.fileno(), f"{' '.join(map(str, words))}\n".encode())


class Busy(Exception):
    pass


class Acquisition:
    def __init__(self, client, id, names, mode="exclusive", wait="forever", value=""):
        self.client = client
        self.id = id
        self.names = names
        self.options = {"value": encode(value)}
        kind, _, number = mode.partition(":")
        self.is_lease = kind == "lease"
        if self.is_lease:
            self.options |= {"ttl_ms": int(number), "owner": "reference"}
        else:
            self.options |= {"mode": f"MODE_{kind.upper()}", "permits": int(number or 0)}
        self.until = now() + (math.inf if wait == "forever" else 0 if wait == "try" else int(wait) / 1000)
        self.give_up = self.until + (CALL_TIMEOUT if wait == "try" else WAIT_MARGIN)
        if not follows("bound-try" if wait == "try" else "bound-timeout"):
            self.give_up = math.inf
        # The claim that is not granted yet, and by name those that are.
        self.claim = None
        self.holds = {}
        self.reported = set()
        self.is_done = False
        # Orders the reply of a cancel or release with the other events.
        self.mutex = threading.RLock()

    def run(self):
        try:
            self.acquire_all()
            if self.report("acquired", *(fence_of(self.holds[name].grant) for name in self.names)):
                return
        except Busy as busy:
            self.report("busy", busy)
        except (Refused, Unavailable) as error:
            self.report("error", error)
        self.abandon()
        if follows("all-or-none") and follows("cancel"):
            self.release_all()

    def acquire_all(self):
        if not [namespace_of(name) for name in self.names]:
            raise Refused("INVALID")
        encoding = "utf-8" if follows("sort-names") else "utf-16-be"
        while True:
            for name in sorted(set(self.names), key=lambda name: name.encode(encoding)):
                self.acquire(name)
            if all(hold.is_held() for hold in self.holds.values()) or not follows("recheck-set"):
                return
            self.release_all()
            self.holds = {}

    def acquire(self, name):
        started = now()
        try:
            while not self.attempt(name):
                if self.is_done:
                    raise Refused("CANCELLED")
        except (Busy, Refused, Unavailable):
            self.client.count(failures=1, waited_ms=(now() - started) * 1000)
            raise
        self.client.count(grants=1, waited_ms=(now() - started) * 1000)
        self.claim.granted_at = now()
        self.holds[name] = self.claim
        self.claim = None

    def attempt(self, name):
        """Returns whether the lock is now held. It makes a new claim if the last one ended without a usable grant."""
        left = max(0, self.until - now())
        timeout = max(min(POLL_TIMEOUT, left + 3, self.give_up - now()), 0.1)
        try:
            if not self.claim:
                self.claim = Claim(self.client, None, name) if self.is_lease else self.client.claim(name, timeout)
            outcome = self.claim.poll(self.options | {"wait_ms": math.ceil(min(left * 1000, WAIT_MS_MAX))}, timeout)
        except Unavailable:
            if now() >= self.give_up or not follows("retry-acquire"):
                raise
            self.client.back_off()
            return False
        except Refused as error:
            rule = {"SESSION_EXPIRED": "reopen-session", "SESSION_MOVED": "follow-move"}.get(str(error))
            if rule and follows(rule):
                self.claim.session.has_ended = True
            elif str(error) not in ("LOST", "STALE_REQUEST"):
                raise
        else:
            if outcome == "OUTCOME_QUEUED" and follows("repeat-queued"):
                return False
            if outcome == "OUTCOME_GRANTED" and self.claim.is_held():
                return True
            if now() >= self.until:
                raise Busy(self.client.describe(name))
        self.abandon()
        self.claim = None
        return False

    def first(self):
        return self.holds[self.names[0]]

    def fence(self):
        return all(hold.fence() for hold in self.holds.values()) and self.first().fence()

    def notify(self):
        """Reports a revoke request and the loss."""
        if "acquired" not in self.reported:
            return
        for hold in self.holds.values():
            if hold.is_release_requested:
                self.report("revoke-requested")
            if not hold.is_held() and self.report("lost", "the lock was lost"):
                if follows("release-lost") and follows("stay-lost"):
                    spawn(self.release, hold, [])

    def report(self, event, *words):
        """Emits an event at most once, and never after a cancel or release. Returns whether it did."""
        with self.mutex:
            if self.is_done or event in self.reported:
                return False
            self.reported.add(event)
            emit(event, self.id, *words)
            return True

    def abandon(self):
        if (claim := self.claim) and follows("cancel"):
            spawn(claim.end)

    def release(self, hold, lost):
        """Adds the hold to `lost` if it had ended before."""
        if not hold.is_held():
            lost.append(hold)
        with self.mutex:
            if hold.is_released and follows("report-once"):
                return
            hold.is_released = True
        self.client.count(releases=1, held_ms=(now() - hold.granted_at) * 1000)
        if hold.end() or hold in lost:
            lost.append(hold)
            self.client.count(losses=1)

    def release_all(self):
        """Returns whether all locks were held until now, as far as is known."""
        lost = []
        for release in [spawn(self.release, hold, lost) for hold in list(self.holds.values())]:
            release.join(RELEASE_TIMEOUT)
        return not lost

    def finish(self):
        with self.mutex:
            self.is_done = True
        self.abandon()
        return self.release_all()
