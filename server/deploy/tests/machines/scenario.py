"""Installs a cluster on three virtual machines as the guides say, and disturbs it. `.ci/machines` runs this."""

import json
import os
import subprocess
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from guest import Guest, boot, create_network, cut_power
from leases import Client, Load, Violation
from record import check_recorder
from shell import documented, run, wait

INIT = documented("setup.md", "export LOCKSTEP_TLS_CA")
EXPORTS = "".join(line for line in INIT.splitlines(keepends=True) if line.startswith("export "))
# The guide's timing for oversubscribed hosts.
TIMING = "[timing]\nheartbeat_ms = 100\nelection_ms_min = 1000\nelection_ms_max = 2000\n"
THROTTLED = "/sys/fs/cgroup/throttled"
APT = "DEBIAN_FRONTEND=noninteractive apt-get --yes"


def operator(command, code=0):
    """Runs a command on the host, with the administrator's credentials."""
    return run(EXPORTS + command, code)


def await_health():
    """Repeats the guide's verification, which a slow guest can fail."""
    verify = documented("setup.md", "lockstep health") + "echo verified"
    wait("the cluster is healthy, and grants a lock", lambda: operator(verify, None).endswith("verified\n"), 600)


def install(guest):
    guest.run(f"""
        mkfs.xfs -q /dev/vdb
        mkdir /var/lib/lockstep /mnt/backups
        echo '/dev/vdb /var/lib/lockstep xfs noatime,x-systemd.device-timeout=10min' >> /etc/fstab
        echo 'shared /mnt/backups 9p trans=virtio,msize=512000,_netdev' >> /etc/fstab
        mount --all
        cd /mnt/backups/files
        NEEDRESTART_SUSPEND=1 {APT} install ./lockstep_*.deb
        install -m 644 lockstep.toml /etc
        install -m 600 -o lockstep ca.crt {guest.name}.crt {guest.name}.key /etc/lockstep
        touch /etc/lockstep/denied
        install -D -m 644 override.conf /etc/systemd/system/lockstep.service.d/override.conf
        cd
        {documented("deploy.md", "sudo chown")}
        {documented("backup.md", "sudo install")}
        {documented("setup.md", "sudo -u lockstep lockstep serve --check")}
        {documented("setup.md", "sudo systemctl")}
        sync
    """)


def set_up(guests):
    run(documented("tls.md", "lockstep cert ca prod\nfor"))
    run("mkdir shared/files && cp lockstep_*.deb certs/ca.crt certs/db* shared/files")
    Path("shared/files/lockstep.toml").write_text(documented("setup.md", 'data = "/var/lib', "toml") + TIMING)
    Path("shared/files/override.conf").write_text(documented("deploy.md", "[Unit]", "ini"))
    boot(guests)
    list(ThreadPoolExecutor().map(install, guests))


def initialize(guests):
    run(INIT)
    await_health()
    for guest in guests:
        # The sandbox must not force the fallback to epoll. `ls` fails if a connection closes meanwhile.
        assert "[io_uring]" in guest.run(f"ls -l /proc/{guest.property('MainPID')}/fd", code=None)
    backups = "lockstep snapshot list shared/lockstep/ --json"
    wait("a node has saved a backup", lambda: json.loads(run(backups))["backups"], 600)


def check_host_warnings(guest):
    run("truncate --size 128M shared/files/btrfs.img && mkfs.btrfs shared/files/btrfs.img")
    guest.run("""
        cp /mnt/backups/files/btrfs.img .
        mount --mkdir btrfs.img /mnt/btrfs
        sed 's|/var/lib/lockstep|/mnt/btrfs|' /etc/lockstep.toml > btrfs.toml
    """)
    report = guest.run("lockstep check-host /mnt/btrfs")
    log = guest.run("lockstep serve --check --config btrfs.toml && umount /mnt/btrfs")
    for output in [report, log]:
        assert "is on btrfs, a copy-on-write" in output, output
    assert "copy-on-write" not in guest.run("journalctl --unit lockstep")
    kernel = [int(part) for part in guest.run("uname -r").split(".")[:2]]
    assert ("iowait [warning]" in report) == (kernel < [6, 15]), report
    print("ok: btrfs and the kernel's iowait are reported", flush=True)


def reboot(guest):
    boot_id = guest.run("cat /proc/sys/kernel/random/boot_id").strip()
    guest.run("systemctl reboot", None)
    probe = f"grep -q {boot_id} /proc/sys/kernel/random/boot_id || echo rebooted"
    wait(f"{guest.name} has rebooted", lambda: guest.run(probe, None) == "rebooted\n", 600)
    guest.await_boot()
    log = guest.run("journalctl --boot -1 --unit lockstep")
    assert "lockstep.service: Deactivated successfully" in log, log
    operator(f"lockstep members wait {guest.number} --timeout 5m")


def reinstall(guest):
    pid = guest.property("MainPID")
    # Looking for a newer kernel or microcode only takes time.
    output = guest.run(f"""
        echo '$nrconf{{kernelhints}} = $nrconf{{ucodehints}} = 0;' > /etc/needrestart/conf.d/quick.conf
        {APT} reinstall /mnt/backups/files/lockstep_*.deb
        sync
    """)
    assert guest.property("MainPID") == pid, f"the node was restarted:\n{output}"
    assert "systemctl restart lockstep.service" in output, f"needrestart did not notice the new binary:\n{output}"
    print("ok: reinstalling the package does not restart the node", flush=True)


def maintain(guests):
    command = EXPORTS + "exec lockstep lock /ls/demo/held --ttl 30s --timeout 2m -- sh -c 'touch held && cat'"
    holder = subprocess.Popen(["bash", "-c", command], stdin=subprocess.PIPE)
    wait("the holder has its lock", Path("held").exists)
    reboot(guests[0])
    reinstall(guests[1])
    assert holder.poll() is None, "the holder has lost its lock"
    holder.stdin.close()
    assert holder.wait(120) == 0
    print("ok: the holder has kept its lock", flush=True)


def stop_with_pending_write(guest, signal):
    """The directory must stay locked until the write lands, which depends on how this kernel tears down a ring."""
    operator("lockstep transfer-leader --to 1 --timeout 2m")
    pid = guest.property("MainPID")
    guest.run(f"""
        echo +io > /sys/fs/cgroup/cgroup.subtree_control
        mkdir -p {THROTTLED}
        echo $(< /sys/block/vdb/dev) wbps=2 > {THROTTLED}/io.max
        echo {pid} > {THROTTLED}/cgroup.procs
    """)
    operator("lockstep lock /ls/demo/pending --ttl 30s --timeout 2m -- true")
    wait(f"a write of {guest.name} is stuck", lambda: "disk stalled" in operator("lockstep health", None))
    guest.run(f"kill -{signal} {pid} && systemctl stop --no-block lockstep")
    # The process cannot be reaped if one of its threads waits for the disk.
    wait(f"SIG{signal} has ended the node", lambda: "(zombie)" in guest.run(f"cat /proc/{pid}/status || echo '(zombie)'"))
    threads = guest.run(f"cat /proc/{pid}/task/*/comm 2> /dev/null || true").split()
    guest.run("flock --wait 10 --conflict-exit-code 75 /var/lib/lockstep true", 75)
    print(f"ok: the directory is still locked; remaining threads: {threads}", flush=True)
    guest.run(f"""
        echo $(< /sys/block/vdb/dev) wbps=max > {THROTTLED}/io.max
        flock --wait 60 /var/lib/lockstep true
        systemctl restart lockstep
    """)
    await_health()


def admit_clients(hosts):
    """Returns two clients for each node's proxy, which fail over to the others."""
    namespaces = [f"app{number}" for number in range(2 * len(hosts))]
    rules = "".join(f'[namespaces.{it}]\nlock = ["cert:app"]\nmax_lease = "24h"\n' for it in namespaces)
    Path("policy.toml").write_text('[principals."cert:app"]\n' + rules)
    operator("lockstep cert client app && lockstep policy apply policy.toml --timeout 2m")
    clients = []
    for namespace in namespaces:
        clients.append(Client(namespace, hosts))
        hosts = hosts[1:] + hosts[:1]
    return clients


def violations_after_power_cut(clients, guests, victims):
    load = Load(clients)
    load.await_progress("before the power cut")
    cut_power(victims)
    if victims != guests:
        load.await_progress("while a machine is off")
    boot(victims)
    load.await_progress("after the power cut")
    violations = Counter(load.finish())
    grants = sum(client.grants for client in clients)
    counts = {violation.name: count for violation, count in violations.items()}
    print(f"power cut of {len(victims)}: {grants} grants so far; violations: {counts}", flush=True)
    return violations


def main():
    create_network()
    guests = [Guest(number) for number in (1, 2, 3)]
    set_up(guests)
    check_host_warnings(guests[2])
    initialize(guests)
    check_recorder(guests[1], operator)
    maintain(guests)
    for signal in ["KILL", "TERM"]:
        stop_with_pending_write(guests[2], signal)

    clients = admit_clients([guest.host for guest in guests])
    for victims in [guests[2:], guests]:
        assert not violations_after_power_cut(clients, guests, victims)
        await_health()
        for guest in guests:
            assert guest.property("NRestarts") == "0", f"the node on {guest.name} has crashed"

    # This shows that the disks can lose writes, and that the clients notice.
    for guest in guests:
        guest.disk.ignores_flushes = True
    assert Violation.GRANT_LOST in violations_after_power_cut(clients, guests, guests)
    print("ok: the same check fails on disks that ignore flushes", flush=True)


if __name__ == "__main__":
    # Do not wait for the threads of the disks and clients. The guests end with the PID namespace.
    try:
        main()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
