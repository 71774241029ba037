"""A plain client of the proxy's HTTP API, as a conformance worker.

It exists to test the suite, so it starts a thread for each command, and polls for notifications.
"""

import base64
import sys
import time
import urllib.parse

from acquisition import Acquisition, emit
from client import Client, fence_of
from clock import step_wall
from rules import follows
from transport import Refused, Unavailable, spawn


def value_of(holder):
    return base64.b64decode(holder["value"]).decode()


def describe(holder):
    return f"{fence_of(holder)}:{holder['slot']}:{value_of(holder)}"


class Worker:
    def __init__(self):
        self.client = Client()
        self.acquisitions = {}

    def notify(self):
        while True:
            for acquisition in list(self.acquisitions.values()):
                acquisition.notify()
            time.sleep(0.1)

    def start(self, command, id, *arguments):
        """Registers an acquisition before the next command, which may cancel it."""
        match command, *arguments:
            case "acquire", name, mode, wait:
                self.acquire(id, [name], mode=mode, wait=wait)
            case "acquire-all", wait, *names:
                self.acquire(id, names, wait=wait)
            case "campaign", name, value:
                self.acquire(id, [name], value=value)
            case "run", name:
                self.acquire(id, [name])
            case _:
                spawn(self.report, command, id, *arguments)

    def acquire(self, id, names, **options):
        self.acquisitions[id] = Acquisition(self.client, id, names, **options)
        spawn(self.acquisitions[id].run)

    def report(self, command, id, *arguments):
        try:
            self.execute(command, id, *arguments)
        except (Refused, Unavailable) as error:
            emit("error", id, error)

    def execute(self, command, id, *arguments):
        acquisition = self.acquisitions.get(id)
        match command, *arguments:
            case ("cancel",):
                acquisition.finish()
                emit("cancelled", id)
            case ("release",):
                if not acquisition.finish():
                    raise Refused("LOST")
                emit("released", id)
            case ("fence",):
                emit("fence", id, acquisition.fence() or "none")
            case ("token",):
                emit("token", id, acquisition.first().grant["token"], acquisition.first().session.id)
            case "renew", ttl_ms:
                acquisition.first().renew(int(ttl_ms))
                emit("renewed", id)
            case "set-value", value:
                acquisition.first().set_value(value)
                emit("value-set", id)
            case "get", name:
                lock = self.client.call("get-lock", {"name": name})
                emit("lock", id, lock["holders_total"], lock["waiters_total"], *map(describe, lock["holders"]))
            case "check", name, token, *session:
                session_id = "".join(session) if follows("send-session") else ""
                reply = self.client.call("check-token", {"name": name, "token": token, "session_id": session_id})
                emit("checked", id, "current" if reply["current"] else "stale", reply["latest_token"])
            case "observe", name:
                self.observe(id, name)
            case "watch" | "watch-prefix", name:
                self.watch(id, name, command == "watch-prefix")
            case "escape", *text:
                emit("escaped", id, urllib.parse.quote("".join(text), "" if follows("escape") else "!*'()") or "%")
            case ("metrics",):
                emit("metrics", id, *map(int, self.client.totals.values()))
            case "step-clock", ms:
                step_wall(int(ms) / 1000)
                emit("stepped", id)
            case _:
                raise ValueError(f"unknown command: {command}")

    def observe(self, id, name):
        leader = None
        for batch in self.client.watch(name):
            value = "-" if batch["resync"] else leader
            for change in batch["changes"]:
                value = value_of(change["held"]) if "held" in change else "-"
            if value != leader:
                leader = value
                emit("leader", id, leader)

    def watch(self, id, name, is_prefix):
        for batch in self.client.watch(name, is_prefix):
            if batch["resync"]:
                emit("reset", id)
            for change in batch["changes"]:
                if "held" in change:
                    emit("held", id, change["name"], describe(change["held"]))
                else:
                    reason = change["ended"]["reason"].removeprefix("END_REASON_")
                    emit("ended", id, change["name"], reason.lower().replace("_", "-"))


def main():
    worker = Worker()
    spawn(worker.notify)
    emit("ready")
    for line in sys.stdin:
        worker.start(*line.split())
    for acquisition in worker.acquisitions.values():
        acquisition.is_done = True
    if follows("close"):
        worker.client.close()


main()
