"""Follows the Kubernetes guide from the install to a restore, with TLS and a 30 s DNS cache, while clients hold locks."""

import re
import subprocess

from clients import Clients
from cluster import get
from release import Release, await_running, groups, lockstep, pod_ids, pods_of
from shell import run, wait


def forward_ports(release):
    """The client has no DNS, so it can reach only the forwarded port. Two of the three pods do not lead the lock's cell."""
    for target in ["service/lockstep-client", *pods_of("a")]:
        with subprocess.Popen(["kubectl", "port-forward", target, "7400"], stdout=subprocess.PIPE) as forwarder:
            try:
                forwarder.stdout.readline()
                for _ in range(2):
                    run("unshare --mount bash -e", input="mount --bind /dev/null /etc/resolv.conf\n" + release.block("lockstep lock"))
            finally:
                forwarder.kill()
    print("ok: a forwarded port is enough to take a lock", flush=True)


def roll(release, clients):
    before = pod_ids()
    node = release.values["node"] | {"seccompProfile": "lockstep.json"}
    release.helm(node=node, proxy=release.values["proxy"] | {"args": ["--threads=2"]})
    release.verify("the rollout completes")
    assert not before & pod_ids()
    assert '"io":"uring"' in run("kubectl logs lockstep-a-0")
    clients.check("the nodes and proxies roll")
    # HTTP/1.1 cannot announce the close of an idle connection. Those of the writers are busy.
    assert all(it.startswith("keep-alive") for it in clients.broken_connections), clients.broken_connections


def grow_and_merge(release, clients):
    before = pod_ids()
    release.add_group("b", "4-7")
    release.verify("both groups are healthy")
    release.follow("kubectl exec lockstep-a-0 -- lockstep snapshot save")
    clients.check("the cluster grows")
    release.add_group("c", "0-7")
    assert before < pod_ids(), "adding a group restarted a pod"
    before = pod_ids()
    release.helm(groups=groups("c"))
    for group in "ab":
        release.follow("cells=", GROUP=group, POD="lockstep-c-0")
    release.verify("the first two groups are removed")
    assert pod_ids() < before, "removing a group restarted a pod"
    assert run("kubectl get pvc").count("data-") == 3
    clients.check("the groups merge")


def restore(release):
    for pod in pods_of("c")[1:]:
        release.lose_volume(pod)
    release.follow("helm uninstall")
    release.follow("kubectl apply", POD="lockstep-c-0")
    volume = get("pvc data-lockstep-c-0")["spec"]["volumeName"]
    run(f"""kubectl patch pv {volume} -p '{{"spec": {{"persistentVolumeReclaimPolicy": "Delete"}}}}'""")
    release.follow("nodes=")
    assert get(f"pv {volume}")["spec"]["persistentVolumeReclaimPolicy"] == "Retain"
    assert "data-" not in run("kubectl get pvc"), "a manifest could start an old node"
    release.helm(groups=groups("a"))
    await_running(*pods_of("a"))
    assert "has backups" in lockstep("lockstep-a-0", "init --timeout 2m", 70)
    command = release.block("kubectl exec -it lockstep-a-0 -- lockstep restore").strip()
    plan = run(f"{command} < /dev/null", 2)
    epoch = re.search(r"--epoch (\d+)", plan)[1]
    print(run(f"{command} --epoch {epoch} --grace 0s < /dev/null"))
    release.verify("the scheduled backup is restored")
    lockstep("lockstep-a-0", "snapshot verify /backups/lockstep-c-0.backup")
    wait("backups resume", lambda: f"epoch-{epoch}" in lockstep("lockstep-a-0", "snapshot list /backups/"))


def main():
    with Release("locks") as release:
        release.create()
        forward_ports(release)
        release.follow("lockstep cert client shop")
        wait("a backup is saved", lambda: "epoch-0" in release.follow("kubectl exec lockstep-a-0 -- lockstep snapshot list"))
        with Clients(release) as old:
            roll(release, old)
            grow_and_merge(release, old)
            release.lose_volume("lockstep-c-0")
            release.replace("lockstep-c-0", "lockstep-c-1")
            old.check("a volume is lost")
        assert not old.failures, old.failures
        restore(release)
        with Clients(release) as new:
            assert min(new.fences.values()) > max(old.fences.values())
        print("ok: the restored fences exceed all old ones")


if __name__ == "__main__":
    main()
