"""Runs the image in podman on a private network. The caller provides new network and mount namespaces."""

import itertools
import os
import shlex
import subprocess
from pathlib import Path

from shell import run

IMAGE = os.environ["LOCKSTEP_IMAGE"]
PODMAN = "podman --runtime runc --cgroup-manager cgroupfs --events-backend none"
GATEWAY = "10.74.0.1"
USER = 65532
HOSTS = Path("hosts").resolve()


def create_network():
    run(f"""
        ip link set lo up
        ip link add bridge0 up type bridge
        ip address add {GATEWAY}/24 dev bridge0
        mkdir -p /run/netns && mount -t tmpfs none /run/netns
        echo 127.0.0.1 localhost > {HOSTS} && chmod 644 {HOSTS} && mount --bind {HOSTS} /etc/hosts
    """)


class Container:
    """A container with a new IP address. A shared hosts file stands in for DNS."""

    numbers = itertools.count(2)

    def __init__(self, names, options, arguments):
        number = next(Container.numbers)
        self.id, self.address, self.names = f"{IMAGE}-{number}", f"10.74.0.{number}", names
        self.log = Path(f"{number}-{names[0].split('.')[0]}.log").resolve()
        run(f"""
            ip netns add {self.id}
            ip link add veth{number} up master bridge0 type veth peer name eth0 netns {self.id}
            ip -n {self.id} link set lo up
            ip -n {self.id} link set eth0 up
            ip -n {self.id} address add {self.address}/24 dev eth0
            echo {self.address} {" ".join(names)} >> {HOSTS}
        """)
        common = f"""run --name {self.id} --network ns:/run/netns/{self.id} --no-hosts --volume {HOSTS}:/etc/hosts:ro
            --http-proxy=false --image-volume ignore --read-only-tmpfs=false --memory 2g --timeout 1200
            --ulimit nofile=4096:4096 --ulimit nproc=4096:4096"""
        with self.log.open("w") as log:
            command = [*PODMAN.split(), *common.split(), *options, IMAGE, *arguments]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def exec(self, command, code=0):
        return run(f"{PODMAN} exec {self.id} {command}", code)

    def stop(self):
        run(f"{PODMAN} rm --force --time 30 {self.id}; ip netns delete {self.id}")
        # In place, because the file is mounted.
        with HOSTS.open("r+") as hosts:
            kept = [line for line in hosts if not line.startswith(f"{self.address} ")]
            hosts.seek(0)
            hosts.writelines(kept)
            hosts.truncate()
        self.process.wait(30)


def take_lease(url, options=""):
    """Takes a lock for 1 s through a proxy, and returns its token."""
    body = f'{{"name": "/ls/demo/job", "key": "{os.urandom(16).hex()}", "ttl_ms": 1000, "wait_ms": 15000}}'
    retry = "--retry 30 --retry-delay 1 --retry-all-errors"
    reply = run(f"curl -sS --fail-with-body --noproxy '*' {retry} {options} {url}/v1/acquire-lease --json {shlex.quote(body)}")
    assert "OUTCOME_GRANTED" in reply, reply
    return int(reply.split('"token":"')[1].split('"')[0])
