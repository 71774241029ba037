"""A private network in which a firewall hides nodes from the workers and proxies, but not from each other."""

import contextlib
import ctypes
import os
import subprocess

from cluster import NODES

CLIENT_GID = 7400
CLONE_NEWNET = 0x40000000
# As in docs/ops/deploy.md.
HOSTS = {node: f"10.0.0.{number}" for number, node in enumerate(NODES, 1)}
# The connection's mark covers both directions. Dropping on input tells the sender's kernel nothing.
RULES = f"""
table ip faults {{
    set hidden {{ type ipv4_addr; }}
    chain output {{
        type filter hook output priority 0
        meta skgid {CLIENT_GID} ct mark set 1
    }}
    chain input {{
        type filter hook input priority 0
        ct mark 1 ct original ip daddr @hidden drop
    }}
    chain temporary {{
        type filter hook input priority 0
    }}
}}
"""


def call_libc(function, *arguments):
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments) != 0:
        raise OSError(ctypes.get_errno(), f"{function} failed; run this case as root")


def hide(*nodes):
    for node in nodes:
        subprocess.run(["nft", f"add element ip faults hidden {{ {HOSTS[node]} }}"], check=True)
        probe = ["timeout", "1", "bash", "-c", f": </dev/tcp/{HOSTS[node]}/7400"]
        assert subprocess.run(probe, group=CLIENT_GID).returncode == 124, f"a connection to {node} does not time out"


@contextlib.contextmanager
def dropping(match):
    """Drops the packets that an nftables expression matches, for a block. Connections of clients have `ct mark 1`."""
    subprocess.run(["nft", f"add rule ip faults temporary {match} drop"], check=True)
    try:
        yield
    finally:
        subprocess.run(["nft", "flush chain ip faults temporary"], check=True)


@contextlib.contextmanager
def private_network(hosts=HOSTS):
    """Moves this thread to a new network namespace for a block. Its new threads and processes inherit that."""
    with contextlib.ExitStack() as stack:
        original = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        stack.callback(os.close, original)
        call_libc("unshare", CLONE_NEWNET)
        stack.callback(call_libc, "setns", original, CLONE_NEWNET)
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        for host in hosts.values():
            subprocess.run(["ip", "address", "add", host, "dev", "lo"], check=True)
        subprocess.run(["nft", "--file", "-"], input=RULES, text=True, check=True)
        yield
