"""Emulated machines on a private bridge. The caller provides new network, mount and PID namespaces."""

import shlex
import subprocess
import time
from pathlib import Path

from disk import BLOCK, Disk
from shell import run, wait

IMAGE = "../image"
SSH_OPTIONS = f"""-F none -i {IMAGE}/key -o BatchMode=yes -o ConnectTimeout=30 -o LogLevel=error \
    -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null"""
EMULATION_OPTIONS = " ".join([
    "quiet console=ttyS0",
    # QEMU can reuse translated code only at the same address.
    "norandmaps nokaslr mitigations=off cryptomgr.notests init_on_alloc=0",
    # These checks fail at random on a busy host.
    "no_timer_check tsc=reliable",
    # On a busy host, the TSC's calibration can make a clock run several times too fast. This one needs none.
    "clocksource=hpet",
])
KERNEL_OPTIONS = f"{EMULATION_OPTIONS} root=/dev/vda rw systemd.journald.forward_to_console systemd.mask=getty.target"


def create_network():
    run("""
        ip link set lo up
        ip link add bridge0 address 52:54:00:00:00:fe up type bridge
        ip address add 10.0.0.254/24 dev bridge0
        echo 127.0.0.1 localhost > hosts
        mount --bind hosts /etc/hosts
    """)


class Guest:
    """A machine with a blank disk at /dev/vdb, and the 9p share `shared`, which all guests have."""

    def __init__(self, number):
        self.number = number
        self.name = f"db{number}"
        self.host = f"{self.name}.example.com"
        self.disk = Disk(f"{self.name}-data.img")
        self.process = None
        run(f"""
            ip tuntap add {self.name} mode tap
            ip link set {self.name} up master bridge0
            echo 10.0.0.{number} {self.host} >> hosts
            qemu-img create -f qcow2 -F raw -b {IMAGE}/root.img {self.name}-root.img
            mkdir -p shared
        """)

    def power_on(self):
        with self.disk.power_on() as connection, Path(f"{self.name}-console.log").open("a") as log:
            command = f"""
                qemu-system-x86_64 -accel tcg -machine q35,sata=off,smbus=off,i8042=off -m 2048
                -nodefaults -display none -serial stdio
                -kernel {IMAGE}/kernel -initrd {IMAGE}/initrd -append '{KERNEL_OPTIONS} systemd.hostname={self.name}'
                -drive id=root,if=none,file={self.name}-root.img,cache=unsafe -device virtio-blk-pci,drive=root
                -blockdev nbd,node-name=data,server.type=fd,server.str={connection.fileno()}
                -device virtio-blk-pci,drive=data,logical_block_size={BLOCK},physical_block_size={BLOCK}
                -netdev tap,id=net,ifname={self.name},script=no,downscript=no
                -device virtio-net-pci,netdev=net,mac=52:54:00:00:00:0{self.number},romfile=
                -virtfs local,path=shared,mount_tag=shared,security_model=passthrough
                -device virtio-rng-pci
            """
            self.process = subprocess.Popen(shlex.split(command), stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                                            pass_fds=[connection.fileno()])

    def await_boot(self):
        def has_booted():
            assert self.process.poll() is None, f"QEMU has exited; see {self.name}-console.log"
            return self.run("systemctl is-system-running --wait", None).strip() in ("running", "degraded")

        wait(f"{self.name} has booted", has_booted, 600)
        assert self.run("cat /sys/devices/system/clocksource/clocksource0/current_clocksource") == "hpet\n"

    def run(self, script, code=0):
        """Runs a shell script as root, checks its exit code unless that is None, and returns its output."""
        remote = f"bash -eo pipefail -c {shlex.quote(script)}"
        return run(f"ssh -n {SSH_OPTIONS} root@{self.host} {shlex.quote(remote)}", code)

    def property(self, name):
        """A property of the node's unit."""
        return self.run(f"systemctl show --value --property {name} lockstep").strip()


def boot(guests):
    for guest in guests:
        guest.power_on()
    for guest in guests:
        guest.await_boot()


def cut_power(guests):
    for guest in guests:
        guest.disk.is_losing_power = True
    wait("a disk has unflushed writes", lambda: any(guest.disk.cache for guest in guests))
    # A node that does not wait for its flushes would acknowledge those writes now.
    time.sleep(2)
    for guest in guests:
        guest.process.kill()
    for guest in guests:
        guest.process.wait(60)
        guest.disk.power_off()
