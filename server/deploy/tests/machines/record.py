"""Runs the runbook's recorder under systemd on a guest, and its query on the host, which has `jq`."""

import json
import shlex
from collections.abc import Callable
from pathlib import Path

from guest import SSH_OPTIONS, Guest
from shell import documented, run, wait

PAGE = "runbook.md"
JOURNAL = "journalctl --namespace lockstep-record --all --quiet --output cat"
OWNER = 'é "$(false)": %n'
# The journal treats a line with U+007F or U+0085 as binary, and JSON needs 6 bytes for each U+0001.
VALUE = "\x7f\x85" + "\x01" * 1021

Operator = Callable[[str], str]


def install(guest: Guest, operator: Operator) -> None:
    Path("shared/files/lockstep-record.service").write_text(documented(PAGE, "[Unit]", "ini"))
    output = guest.run("cd /mnt/backups/files\n" + documented(PAGE, "install -D"))
    [token_hash] = [word for word in output.split() if word.startswith("sha256:")]
    policy = documented(PAGE, '[principals."token:record"]', "toml")
    Path("policy.toml").write_text(policy.replace("sha256:...", token_hash))
    operator("lockstep policy apply policy.toml --timeout 2m")
    guest.run("""
        cp /mnt/backups/files/lockstep-record.service /etc/systemd/system
        systemctl enable --now lockstep-record
    """)


def query(guest: Guest, time: int) -> object:
    _, command = documented(PAGE, "name=/ls/shop/import").split("\n", 1)
    remote = f'journalctl() {{ ssh -n {SSH_OPTIONS} root@{guest.host} journalctl "$@"; }}'
    return json.loads(run(f"{remote}\nname=/ls/shop/import time={time}\n{command}"))


def clock(guest: Guest) -> int:
    return int(guest.run("date +%s"))


def await_holder(guest: Guest) -> None:
    """Waits for a time with an answer, which a slow guest can postpone."""
    answers = []

    def is_answered() -> bool:
        answers.append(query(guest, clock(guest) - 30))
        return answers[-1] != "unknown"

    wait("the record names the holder", is_answered, 600)
    holders = [(hold["client_id"], hold["value"]) for hold in answers[-1]["holders"]]
    assert holders == [(OWNER, VALUE)], answers[-1]


def await_starts(guest: Guest, count: int) -> None:
    wait("the recorder has listed the holders", lambda: guest.run(JOURNAL).count('{"state"') >= count)


def main_pid(guest: Guest) -> str:
    return guest.run("systemctl show --value --property MainPID lockstep-record").strip()


def check_recorder(guest: Guest, operator: Operator) -> None:
    options = f"--ttl 1h --key-file import.key --owner {shlex.quote(OWNER)} --value {VALUE} --timeout 2m"
    operator(f"lockstep lease acquire /ls/shop/import {options}")
    install(guest, operator)
    await_starts(guest, 1)
    assert guest.run(f"stat --format %u /proc/{main_pid(guest)}") != "0\n"
    await_holder(guest)

    frozen_at = clock(guest)
    guest.run(f"kill -STOP {main_pid(guest)} && sleep 25 && kill -CONT {main_pid(guest)} && sleep 15")
    assert query(guest, frozen_at + 10) == "unknown"

    # systemd considers SIGTERM a clean exit.
    guest.run(f"kill -TERM {main_pid(guest)}")
    await_starts(guest, 2)
    await_holder(guest)

    assert "max 1.0G" in guest.run(f"{JOURNAL} --identifier systemd-journald"), "journald has ignored its settings"
    guest.run("systemctl disable --now lockstep-record")
