"""Boots one guest for each argument, such as `6.1-ext4`, in which `stall-init` runs the test. `.ci/machines` runs this."""

import shlex
import subprocess
import sys
from pathlib import Path

from guest import EMULATION_OPTIONS
from shell import run

INIT = Path(__file__).resolve().with_name("stall-init")
MKFS = {
    # Initialization in the background would compete with the nodes.
    "ext4": "mkfs.ext4 -q -b 4096 -E lazy_itable_init=0,lazy_journal_init=0",
    "xfs": "mkfs.xfs -q -s size=4096",
}
DISKS = ["disk1", "disk2", "disk3"]
CASE_SECONDS_MAX = 900


def create_machine(kernel, file_system):
    run(f"""
        rm -rf root {" ".join(DISKS)}
        cp -r ../kernels/{kernel}/root .
        cp {shlex.quote(str(INIT))} root/init
        for program in $(which lockstep dmsetup); do
            cp "$program" root/bin
            for library in $(ldd "$program" | grep -o '/[^ ]*'); do
                cp --parents "$library" root
            done
        done
        (cd root && find . | cpio --quiet --create --format newc) > initrd
    """)
    for disk in DISKS:
        run(f"truncate --size 512M {disk} && {MKFS[file_system]} {disk}")


def passes(case):
    print(f"==> journal stall on {case}", flush=True)
    kernel, file_system = case.split("-")
    create_machine(kernel, file_system)
    command = f"""
        timeout {CASE_SECONDS_MAX} qemu-system-x86_64 -accel tcg -machine q35,sata=off,smbus=off,i8042=off -m 1536
        -nodefaults -display none -serial stdio -no-reboot -device virtio-rng-pci
        -kernel ../kernels/{kernel}/kernel -initrd initrd
        -append '{EMULATION_OPTIONS} panic=-1 KERNEL={kernel} FILE_SYSTEM={file_system}'
    """
    for disk in DISKS:
        command += f"""
            -drive id={disk},if=none,format=raw,file={disk},cache=unsafe
            -device nvme,drive={disk},serial={disk},logical_block_size=4096,physical_block_size=4096
        """
    has_passed = False
    with (
        Path(f"{case}-console.log").open("w", buffering=1) as log,
        subprocess.Popen(shlex.split(command), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                         text=True, errors="replace") as qemu,
    ):
        for line in qemu.stdout:
            log.write(line)
            if line.startswith("test: "):
                print(line.removeprefix("test: "), end="", flush=True)
            has_passed |= line == "test: passed\n"
    if qemu.returncode:
        print(f"FAILED: QEMU exited with {qemu.returncode}, where 124 is a timeout", flush=True)
    run(f"rm -r root initrd {' '.join(DISKS)}")
    return has_passed and not qemu.returncode


if __name__ == "__main__":
    failed = [case for case in sys.argv[1:] if not passes(case)]
    if failed:
        sys.exit(f"the journal stall failed on {', '.join(failed)}; see CASE-console.log in {Path.cwd()}")
