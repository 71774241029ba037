"""Applies the output of `helm template`, which has no lookups, while nodes or manifests are broken."""

import time

from clients import Clients
from cluster import get
from release import NODES, SETTLE_SECONDS, Release, await_running, delete_pods, is_rolled_out, lockstep, pod_ids, pods_of
from shell import run, wait

SURVIVORS = "lockstep-a-1 lockstep-a-2"
JOB = "-l app.kubernetes.io/component=init"


def change_nodes(release, **settings):
    release.apply(node=release.values["node"] | settings)


def expect_roll_to_wait(release):
    for job in release.jobs:
        wait("the roll waits", lambda: "waiting for" in run(f"kubectl logs {job} | grep '^waiting'", None))
    time.sleep(SETTLE_SECONDS)
    assert all(get(job)["status"].get("active") for job in release.jobs)


def roll_without_first_pod(release, clients):
    before = pod_ids(SURVIVORS)
    change_nodes(release, nodeSelector={"host": "missing"})
    delete_pods("lockstep-a-0")
    change_nodes(release, podAnnotations={"changed": "yes"})
    run("kubectl rollout restart statefulset/lockstep-a")
    expect_roll_to_wait(release)
    assert pod_ids(SURVIVORS) == before
    clients.check("a rollout waits while pod 0 cannot start")
    change_nodes(release, nodeSelector={})
    release.verify("a corrected manifest repairs the group")
    assert not before & pod_ids(NODES)
    clients.check("the rollout finishes")


def roll_forth_and_back(release, clients):
    original = release.values["image"]
    before = pod_ids(NODES)
    release.sync(image=original | {"tag": "next"})
    assert is_rolled_out()
    assert not before & pod_ids(NODES)
    before = pod_ids(NODES)
    release.apply(image=original)
    release.apply()
    release.await_jobs("Complete")
    assert is_rolled_out()
    assert not before & pod_ids(NODES)
    clients.check("an image reaches every node, and four overlapping Jobs revert it")


def roll_invalid_configuration(release, clients):
    before = pod_ids(NODES)
    assert "misspelt" in release.sync(1, node=release.values["node"] | {"config": "misspelt = 1"})
    assert "lockstep:missing" in release.sync(1, image=release.values["image"] | {"tag": "missing"})
    release.sync()
    assert pod_ids(NODES) == before
    clients.check("an invalid configuration or image fails with its reason, and stops no node")


def refuse_fixed_values(release, clients):
    before = pod_ids(NODES)
    for change in [{"groups": [{"name": "a", "replicas": 1}]}, {"cells": 4}, {"initialGroup": "b"}]:
        assert "are forbidden" in release.apply(1, initJob=False, **change)
    assert "immutable" in release.apply(1, initJob=False, groups=[{"name": "c"}], initialGroup="c")
    wait("a second initial group cannot start", lambda: run("kubectl get pods -l lockstep/group=c").count("ConfigError") == 3)
    release.follow("cells=", GROUP="c", POD="lockstep-a-0")
    run("kubectl wait pod -l lockstep/group=c --for=delete --timeout 1m")
    release.verify("Kubernetes refuses to shrink a group, or to change its identity")
    assert pod_ids(NODES) == before
    clients.check("manifests are refused")


def start_cold_without_first_pod(release):
    token = release.take_lock("lockstep-a-1")
    volume = get("pvc data-lockstep-a-0")["spec"]["volumeName"]
    path = get(f"pv {volume}")["spec"]["local"]["path"]
    change_nodes(release, config="unknown = 1")
    delete_pods(*pods_of("a"))
    run(f"mv {path} {path}.lost")
    await_running(*pods_of("a")[1:])
    run("kubectl wait pod/lockstep-a-0 --for=create --timeout 3m")
    change_nodes(release, config="")
    for job in release.jobs:
        wait("the roll waits for pod 0", lambda: "waiting for lockstep-a-0" in run(f"kubectl logs {job}", None))
    expect_roll_to_wait(release)
    assert release.take_lock("lockstep-a-1") > token
    assert get("pod lockstep-a-0")["status"]["phase"] == "Pending"
    print("ok: after all pods have failed, a corrected manifest starts the group without pod 0", flush=True)

    before = pod_ids(SURVIVORS)
    # Longer than the 60 s for which the roll waits for an absent pod.
    release.values["roll"] = {"timeoutSeconds": 80}
    change_nodes(release, podAnnotations={"changed": "again"})
    assert "s, waiting for lockstep-a-0" in release.await_jobs("Failed")
    assert pod_ids(SURVIVORS) == before
    print("ok: a valid manifest also waits for pod 0, until the timeout", flush=True)


def refuse_second_history(release):
    release.follow("helm uninstall")
    run(f"kubectl delete pvc {NODES}")
    release.apply()
    run(f"kubectl wait job {JOB} --for=condition=Failed --timeout 3m")
    assert "has backups" in run(f"kubectl logs {JOB}")
    assert "waiting for init" in lockstep("lockstep-a-0", "health", 2)
    print("ok: after the loss of all volumes, the Job creates no second cluster", flush=True)


def main():
    with Release("gitops") as release:
        release.apply(initJob=True)
        release.verify("the Job creates the cluster")
        wait("a backup is saved", lambda: "epoch-0" in release.follow("kubectl exec lockstep-a-0 -- lockstep snapshot list"))
        with Clients(release) as clients:
            roll_without_first_pod(release, clients)
            roll_invalid_configuration(release, clients)
            roll_forth_and_back(release, clients)
            refuse_fixed_values(release, clients)
        assert not clients.failures, clients.failures
        start_cold_without_first_pod(release)
        refuse_second_history(release)


if __name__ == "__main__":
    main()
