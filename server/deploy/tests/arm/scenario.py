"""Passes leadership, snapshots and a backup between two x86-64 nodes and an emulated aarch64 node. `.ci/arm` runs this."""

import base64
import contextlib
import json
import os
import re
import shlex
import socket
import ssl
import subprocess
import traceback
import urllib.request
import zlib
from pathlib import Path

from guest import create_network
from leases import Client, Load
from shell import documented, run, wait

CONFIG = """
data = "disk/{name}"
admins = ["cert:ops"]

[cluster]
members = ["db1", "db2", "db3"]
client = "{name}.example.com:7400"
peer = "{name}.example.com:7401"
# With small segments, a few thousand writes compact the log.
segment_mib = 1

[listen]
http = "{name}.example.com:7402"

[tls]
ca = "certs/ca.crt"
cert = "certs/{name}.crt"
key = "certs/{name}.key"

[proxy]
listen = "{name}.example.com:7410"

# The guide's timing for oversubscribed hosts. Only the test moves leaders.
[timing]
heartbeat_ms = 100
election_ms_min = 1000
election_ms_max = 2000
rebalance_delay_ms = 0
"""
POLICY = '[principals."cert:app"]\n[namespaces.app]\nlock = ["cert:app"]\nmax_lease = "24h"\n'
# All clients use the namespace `app`, so the other seven cells are idle.
CELL = zlib.crc32(b"app") % 8
INIT = documented("setup.md", "export LOCKSTEP_TLS_CA")
EXPORTS = "".join(line for line in INIT.splitlines(keepends=True) if line.startswith("export "))
SERVE = "lockstep serve --config lockstep.toml --log-format json --name"
WAIT_SECONDS_MAX = 900


class Node:
    """A node on the host."""

    architecture = "x86_64"

    def __init__(self, number):
        self.number = number
        self.name = f"db{number}"
        self.host = f"{self.name}.example.com"
        self.log = Path(f"{self.name}.log")
        self.process = None
        run(f"echo 10.0.0.{number} {self.host} >> hosts")

    def __str__(self):
        return f"{self.name} ({self.architecture})"

    def spawn(self, command):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(shlex.split(command), stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def start(self):
        # The ring of a killed node can hold the directory's lock for a while.
        run(f"mkdir -p disk/{self.name} && flock disk/{self.name} true")
        self.spawn(f"{SERVE} {self.name}")

    def kill(self):
        assert self.process.poll() is None, f"{self} has exited; see {self.log}"
        self.process.kill()
        self.process.wait(300)

    def metric(self, name):
        """The node's value for the clients' cell."""
        tls = ssl.create_default_context(cafile="certs/ca.crt")
        tls.load_cert_chain("certs/ops.crt", "certs/ops.key")
        with urllib.request.urlopen(f"https://{self.host}:7402/metrics", timeout=120, context=tls) as response:
            [value] = re.findall(rf'^lockstep_{name}{{cell="{CELL}"}} (\d+)$', response.read().decode(), re.MULTILINE)
        return int(value)

    def installed_snapshots(self):
        lines = self.log.read_text().splitlines()
        return sum("installed snapshot from the leader" in line and f'"cell":"{CELL}"' in line for line in lines)


class ArmNode(Node):
    """A node in an emulated machine, which is killed and started with it. It has a copy of the host's configuration."""

    architecture = "aarch64"

    def create_machine(self):
        run("""
            ip tuntap add guest mode tap
            ip link set guest up master bridge0
            install -D hosts root/etc/hosts
            cp -r certs lockstep.toml root
            (cd root && find . | cpio --quiet --create --format newc) > initrd
            mkfs.ext4 -q disk.img 2G
        """)

    def start(self):
        self.spawn("""
            qemu-system-aarch64 -accel tcg -machine virt -cpu cortex-a72 -smp 2 -m 2048
            -nodefaults -display none -serial stdio -no-reboot
            -kernel ../image/kernel -initrd initrd -append 'quiet console=ttyAMA0 panic=-1 mitigations=off cryptomgr.notests'
            -drive id=disk,if=none,format=raw,file=disk.img -device nvme,drive=disk,serial=1
            -netdev tap,id=net,ifname=guest,script=no,downscript=no -device virtio-net-pci,netdev=net,romfile=
            -device virtio-rng-pci
        """)

        def has_booted():
            assert self.process.poll() is None, f"QEMU has exited; see {self.log}"
            with contextlib.suppress(OSError):
                return self.run("uname -m") == "aarch64\n"

        wait("an aarch64 guest has booted", has_booted, WAIT_SECONDS_MAX)
        self.run(f"{SERVE} {self.name} > /dev/console 2>&1 &")

    def run(self, script):
        with socket.create_connection((self.host, 23), timeout=400) as connection:
            connection.sendall(f"sh -ec {shlex.quote(script)} < /dev/null 2>&1; echo status $?; exit\n".encode())
            output = connection.makefile().read()
        assert output.endswith("status 0\n"), f"{script}\nfailed in the guest:\n{output}"
        return output.removesuffix("status 0\n")


def operator(command, code=0):
    """Runs a command on the host, with the administrator's credentials."""
    return run(EXPORTS + command, code)


def replicas():
    """The status of the clients' cell on each node that answers, by node id."""
    output = operator(f"lockstep status --cell {CELL} --json --timeout 10s 2> /dev/null", None)
    cells = json.loads(output or "{}").get("cells", [])
    return {member["node"]: member for cell in cells for member in cell["members"] if "node" in member}


def led_term(node):
    """The term in which the node leads, or None."""
    replica = replicas().get(node.number)
    return replica["term"] if replica and replica["role"] == "leader" else None


def as_leader(node, claim, action):
    """Runs the action while the node leads. A busy host can cause an election, after which this starts again."""

    def has_led_throughout():
        operator(f"lockstep transfer-leader --cell {CELL} --to {node.number} --timeout 1m", None)
        term = led_term(node)
        if term is None:
            return False
        action()
        return led_term(node) == term

    wait(f"{node} {claim}", has_led_throughout, WAIT_SECONDS_MAX)


def check_leases(clients):
    """Earlier leases must still be held, and new ones must have higher fences."""
    load = Load(clients)
    load.await_progress("under this leader")
    violations = load.finish()
    assert not violations, violations


def await_equal_replicas():
    def are_equal():
        states = [(replica["applied"], replica["digest"]) for replica in replicas().values()]
        return len(states) == 3 and len(set(states)) == 1

    wait("all replicas have the same index and digest", are_equal, WAIT_SECONDS_MAX)


def fail_over(clients, leader, successor, receiver):
    """Kills the leader while the receiver is so far behind that only the successor can win, and must send a snapshot."""
    print(f"==> failover from {leader} to {successor}, which sends a snapshot to {receiver}", flush=True)
    load = Load(clients)
    as_leader(leader, "leads", lambda: load.await_progress("with three nodes"))
    receiver.kill()
    installed = receiver.installed_snapshots()
    # A node keeps the entries after its last snapshot but one. The first of these may have begun before the kill.
    target = successor.metric("snapshots_total") + 3
    wait(f"{successor} has compacted its log", lambda: successor.metric("snapshots_total") >= target, WAIT_SECONDS_MAX)
    # Its cache still has the compacted entries.
    successor.kill()
    successor.start()
    as_leader(leader, "leads", lambda: load.await_progress("with two nodes"))
    leader.kill()
    receiver.start()
    wait(f"{receiver} has installed a snapshot", lambda: receiver.installed_snapshots() > installed, WAIT_SECONDS_MAX)
    as_leader(successor, "leads", lambda: load.await_progress("after the failover"))
    violations = load.finish()
    assert not violations, violations
    as_leader(receiver, "serves the same leases, and higher fences", lambda: check_leases(clients))
    leader.start()
    await_equal_replicas()


def check_backup(clients, arm):
    as_leader(arm, "has saved a backup", lambda: arm.run(EXPORTS + "lockstep snapshot save --force --timeout 5m disk/backup"))
    Path("backup").write_bytes(base64.b64decode(arm.run("base64 disk/backup")))
    run("lockstep snapshot verify backup")
    [snapshot] = json.loads(run(f"lockstep snapshot inspect --cell {CELL} --json backup"))["snapshots"]
    held = sum(len(client.held) for client in clients)
    assert snapshot["holds"] == held, f"the clients hold {held} leases, but the backup has {snapshot}"
    print(f"ok: the backup verifies on x86_64, and has all {held} leases", flush=True)


def main():
    create_network()
    db1 = Node(1)
    db2 = Node(2)
    arm = ArmNode(3)
    nodes = [db1, db2, arm]
    run("ip address add 10.0.0.1/24 dev bridge0 && ip address add 10.0.0.2/24 dev bridge0")
    run(documented("tls.md", "lockstep cert ca prod\nfor") + "lockstep cert client app")
    Path("lockstep.toml").write_text(CONFIG)
    Path("policy.toml").write_text(POLICY)
    arm.create_machine()
    for node in nodes:
        node.start()
    run(INIT)
    operator("lockstep policy apply policy.toml --timeout 5m")
    wait(f"{arm} uses io_uring", lambda: replicas().get(arm.number, {}).get("io_backend") == "uring")

    # Each client starts at another node's proxy.
    hosts = [node.host for node in nodes]
    clients = [Client(f"app/{first}", hosts[first:] + hosts[:first]) for first in range(len(hosts))]
    fail_over(clients, leader=db1, successor=arm, receiver=db2)
    fail_over(clients, leader=arm, successor=db1, receiver=db2)
    fail_over(clients, leader=db2, successor=db1, receiver=arm)
    check_backup(clients, arm)
    print(f"{sum(client.grants for client in clients)} grants, and no violation", flush=True)


if __name__ == "__main__":
    # Do not wait for the clients' threads. The nodes end with the PID namespace.
    try:
        main()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
