"""Tries the chart operations that could cost a quorum or create a second cluster. Runs without TLS and backups."""

import json

from cluster import set_dns_cache
from release import CHART, NODES, Release, await_running, groups, lockstep, pod_ids, pods_of
from shell import run, wait


def revision():
    return json.loads(run("helm status lockstep -o json"))["version"]


def refuse_upgrade(release, finding, **changes):
    before = pod_ids()
    check = "lockstep-check-without-removed-nodes" if "groups" in changes else "lockstep-upgrade-check"
    assert check in release.helm("upgrade", 1, **changes)
    log = run(f"kubectl logs {check}")
    assert finding in log, log
    assert pod_ids() == before
    print(f"ok: an upgrade to {changes} is refused", flush=True)


def uninstall():
    run(f"helm uninstall lockstep; kubectl wait --for=delete pod {NODES} --timeout 3m")


def evict(release, pod, code):
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    return run(f"kubectl create --raw '/api/v1/namespaces/{release.namespace}/pods/{pod}/eviction?dryRun=All' -f -", code, input=eviction)


def resize(release):
    before = pod_ids()
    release.helm("upgrade", groups=[{"name": "a", "replicas": 4}])
    await_running("lockstep-a-3")
    lockstep("lockstep-a-0", f"members add {release.host('lockstep-a-3')}:7400")
    lockstep("lockstep-a-0", "members promote lockstep-a-3")
    assert before < pod_ids()
    run("kubectl delete pod lockstep-a-1")
    release.verify("a group grows, and an initial member restarts with the longer list")
    refuse_upgrade(release, "member unreachable", groups=groups("a"))
    lockstep("lockstep-a-0", "members remove lockstep-a-3")
    release.helm("upgrade", groups=groups("a"))
    run("kubectl delete pvc data-lockstep-a-3")


def recover_from_automatic_rollback(release):
    names = "--set 'groups[0].name=a,groups[1].name=x'"
    run(f"helm upgrade lockstep {CHART} -f lockstep.yaml {names} --rollback-on-failure --timeout 15s", 1)
    run(f"helm rollback lockstep {revision() - 1}")
    assert "every ready node" in release.helm("upgrade", 1, groups=groups("x"))
    release.helm("upgrade")
    release.follow("removed=", GROUP="x", POD="lockstep-a-0")
    print("ok: a refused automatic rollback can be undone", flush=True)


def keep_groups_with_cells(release):
    deployed = revision()
    before = pod_ids()
    refuse_upgrade(release, "group down", groups=groups("a"))
    refuse_upgrade(release, "group down", groups=groups("b"))
    for target in [revision(), deployed - 1]:
        assert "rollback-keeps-groups" in run(f"helm rollback lockstep {target}", 1)
    run(f"helm rollback lockstep {deployed}")
    for change in [{"initialGroup": "b"}, {"cells": 4}, {"clusterDomain": "other"}]:
        assert "keep those values" in release.helm("upgrade", 1, **change)
    assert pod_ids() == before
    print("ok: a rollback succeeds only between revisions with the same nodes", flush=True)


def keep_quorum_of_degraded_group(release):
    release.lose_volume("lockstep-a-0")
    refuse_upgrade(release, "quorum at risk", dnsCacheSeconds=1)
    assert "disruption budget" in evict(release, "lockstep-a-1", 1)
    evict(release, "lockstep-b-1", 0)
    release.replace("lockstep-a-0", "lockstep-a-1")


def reinstall_without_first_group(release):
    release.add_group("c", "0-3")
    release.helm("upgrade", groups=groups("b", "c"))
    release.follow("removed=", GROUP="a", POD="lockstep-b-0")
    token = release.verify("the first group is removed")
    assert "second cluster" in release.helm("upgrade", 1, groups=groups(*"abc"))
    uninstall()
    for names, error in [("a", "may hold cells"), ("b", "may hold cells"), ("abc", "second cluster")]:
        assert error in release.helm("install", 1, groups=groups(*names))
    assert "lockstep init" not in release.helm("install")
    assert release.verify("a reinstall resumes the cluster") > token

    run("kubectl delete pvc -l lockstep/group=c --wait=false; kubectl delete pod -l lockstep/group=c")
    await_running(*pods_of("c"))
    lockstep("lockstep-c-0", "init", 69)
    print("ok: a group that lost its volumes cannot be initialized", flush=True)


def lose_everything(release):
    uninstall()
    run(f"kubectl delete pvc {NODES}")
    assert "initialGroup must be" in release.helm("install", 1)
    release.helm("install", groups=groups("a"))
    await_running(*pods_of("a"))
    # No pod is ready, as just after a restart, when they would be serving.
    refuse_upgrade(release, "waiting for init")
    run(f"helm upgrade lockstep {CHART} -f lockstep.yaml --no-hooks")
    run("helm rollback lockstep 1")
    run("helm test lockstep", 1)
    wait("no install, upgrade or rollback creates a cluster", lambda: "waiting for init" in lockstep("lockstep-a-0", "health", 2))


def main():
    set_dns_cache(0)
    with Release("guards") as release:
        release.create(insecure=True, tls={}, admins=[], backup={}, dnsCacheSeconds=0)
        run("""curl -sS --fail-with-body lockstep-proxy.guards.svc:7410/v1/get-lock --json '{"name": "/ls/demo/job"}'""")
        resize(release)
        recover_from_automatic_rollback(release)
        release.add_group("b", "4-7")
        keep_groups_with_cells(release)
        keep_quorum_of_degraded_group(release)
        reinstall_without_first_group(release)
        lose_everything(release)


if __name__ == "__main__":
    main()
