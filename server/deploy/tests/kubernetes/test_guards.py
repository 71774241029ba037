"""Tries the chart operations that could cost a quorum or create a second cluster. Runs without TLS and backups."""

import json
import time

from release import NODES, SETTLE_SECONDS, Release, await_running, delete_pods, groups, lockstep, pod_ids, pods_of, proxy_urls
from shell import run, wait


def revision():
    status = json.loads(run("helm status lockstep -o json"))
    assert status["info"]["status"] == "deployed", status["info"]
    return status["version"]


def fail_atomically(release, **changes):
    release.deploy(release.block("helm upgrade").strip() + " --timeout 30s", 1, changes)


def resize(release):
    before = pod_ids()
    orphan = "kubectl delete statefulset lockstep-a --cascade=orphan"
    run(orphan)
    release.helm(groups=[{"name": "a", "replicas": 4}], roll={"enabled": False})
    await_running("lockstep-a-3")
    lockstep("lockstep-a-0", f"members add {release.host('lockstep-a-3')}:7400")
    time.sleep(SETTLE_SECONDS)
    assert not release.can_evict("lockstep-a-1"), "a learner counts as available"
    lockstep("lockstep-a-0", "members promote lockstep-a-3")
    assert before < pod_ids()
    release.helm(roll={})
    release.verify("a group grows, and the initial members restart with the longer list")
    before = pod_ids()
    assert "created with replicas 4" in release.helm(1, groups=groups("a"))
    assert revision()
    assert pod_ids() == before
    lockstep("lockstep-a-0", "members remove lockstep-a-3")
    run(orphan)
    release.helm(groups=groups("a"), roll={"enabled": False})
    run("kubectl delete pvc/data-lockstep-a-3 service/lockstep-a-3")
    release.helm(roll={})
    release.verify("a group shrinks only on request")


def roll_back_new_group(release):
    before = pod_ids()
    failed = revision() + 1
    fail_atomically(release, groups=groups(*"ab"), proxy=release.values["proxy"] | {"args": ["--endpoints=nowhere:7400"]})
    assert revision() == failed + 1
    assert before < pod_ids(), "a proxy that reaches no node has replaced a working one"
    release.add_group("b", "4-7")
    release.verify("a failed upgrade that adds a group is rolled back, and can be repeated")


def keep_groups_with_cells(release):
    deployed = revision()
    before = pod_ids()
    run(f"helm rollback lockstep {deployed - 1} --wait")
    release.verify("a rollback leaves a newer group running")
    for listed, dropped in ["ab", "ba"]:
        release.helm(groups=groups(listed))
        assert f"lockstep-{dropped}-0" in release.follow("cells=", 1, GROUP=dropped, POD=f"lockstep-{listed}-0")
        release.verify(f"group {dropped} keeps its cells without being listed")
    release.helm(groups=groups(*"ab"))
    for change in [{"initialGroup": "b"}, {"cells": 4}, {"clusterDomain": "other"}]:
        assert "keep those values" in release.helm(1, **change)
    assert pod_ids() == before


def keep_quorum_of_degraded_group(release):
    release.lose_volume("lockstep-a-0")
    time.sleep(SETTLE_SECONDS)
    assert not release.can_evict("lockstep-a-1"), "a wiped member counts as available"
    assert release.can_evict("lockstep-b-1")
    release.replace("lockstep-a-0", "lockstep-a-1")


def reinstall_without_first_group(release):
    release.add_group("c", "0-3")
    release.helm(groups=groups("b", "c"))
    release.follow("cells=", GROUP="a", POD="lockstep-b-0")
    token = release.verify("the first group is removed")
    assert "second cluster" in release.helm(1, groups=groups(*"abc"))
    release.follow("helm uninstall")
    assert not pod_ids(NODES)
    for names, error in [("a", "may hold cells"), ("b", "may hold cells"), ("abc", "second cluster")]:
        assert error in release.helm(1, groups=groups(*names))
    assert "lockstep init" not in release.helm()
    assert release.verify("a reinstall resumes the cluster") > token

    run("kubectl delete pvc -l lockstep/group=c --wait=false")
    delete_pods(*pods_of("c"))
    await_running(*pods_of("c"))
    lockstep("lockstep-c-0", "init", 69)
    print("ok: a group that lost its volumes cannot be initialized", flush=True)


def lose_everything(release):
    release.follow("helm uninstall")
    run(f"kubectl delete pvc {NODES}")
    assert "initialGroup must be" in release.helm(1)
    fail_atomically(release, groups=groups("a"), image={"tag": "missing"})
    release.follow("helm uninstall")
    assert "lockstep init" in release.helm(groups=groups("a")), "the claims of a failed install are empty"
    await_running(*pods_of("a"))
    release.helm()
    run("helm rollback lockstep 1")
    wait("no install, upgrade or rollback creates a cluster", lambda: "waiting for init" in lockstep("lockstep-a-0", "health", 2))


def main():
    with Release("guards") as release:
        release.create(insecure=True, tls={}, admins=[], backup={})
        for url in proxy_urls():
            run(f"curl -sS --fail-with-body {url}/v1/get-lock --json @-", input='{"name": "/ls/demo/job"}')
        resize(release)
        roll_back_new_group(release)
        keep_groups_with_cells(release)
        keep_quorum_of_degraded_group(release)
        reinstall_without_first_group(release)
        lose_everything(release)


if __name__ == "__main__":
    main()
