"""With Helm 3 and 4, installs over a running node, and makes changes that Kubernetes would refuse while earlier Jobs exist."""

import contextlib
import json
from pathlib import Path

from cluster import get
from release import NODES, Release, await_running, helm_version
from shell import run


def applied():
    objects = get("statefulsets,jobs,services")["items"]
    return json.loads(run("helm history lockstep -o json")), {it["metadata"]["uid"]: it["spec"] for it in objects}


def refuse(release, reason, **changes):
    before = applied()
    output = release.helm(1, **changes)
    assert applied() == before, output
    assert reason in output, output


def refuse_changes(release):
    assert get("jobs")["items"]
    for change, reason in [
        ({"storage": {"size": "2Gi"}}, "storage.size 1Gi"),
        ({"storage": {"size": "1G"}}, "storage.size 1Gi"),
        ({"storage": {"size": "1Gi", "className": "local"}}, 'storage.className ""'),
        ({"replicas": 2}, "replicas 1"),
    ]:
        refuse(release, f"lockstep-a was created with {reason}", node=release.values["node"] | change)
        refuse(release, f"lockstep-a was created with {reason}", groups=[{"name": "new"}, {"name": "a"} | change])
    release.helm(node=release.values["node"] | {"storage": {"size": "1024Mi"}})


def refuse_low_limit(release):
    node = release.values["node"] | {"resources": {"limits": {"memory": "1Gi"}}}
    refuse(release, "memory limit of group a, 1Gi, is below the request, 2Gi", node=node)


def install_without_secret(release):
    """A first install must not wait for its check, which cannot start before the Secret exists."""
    run("kubectl get secret lockstep-node -o yaml > secret.yaml && kubectl delete secret lockstep-node")
    release.helm(node=release.values["node"] | {"replicas": 1, "storage": {"size": "1Gi"}}, proxy={"replicas": 0})
    run("kubectl create -f secret.yaml")
    release.follow("kubectl wait pod/lockstep-a-0")


def install_over_running_node(release):
    pod = get("pod lockstep-a-0")["metadata"]["uid"]
    run("helm uninstall lockstep")
    output = release.helm(1, node=release.values["node"] | {"config": "misspelt = 1"})
    assert "misspelt" in output, output
    release.helm()
    assert "misspelt" not in json.dumps(get("statefulset lockstep-a")["spec"])
    assert get("pod lockstep-a-0")["metadata"]["uid"] == pod
    print("ok: an install over a running node fails with its check, and can be corrected", flush=True)


def resize(release):
    pod = get("pod lockstep-a-0")["metadata"]["uid"]
    run("kubectl delete statefulset lockstep-a --cascade=orphan")
    release.helm(groups=[{"name": "a", "replicas": 2}], roll={"enabled": False})
    await_running("lockstep-a-1")
    assert get("pod lockstep-a-0")["metadata"]["uid"] == pod


def compare_sizes(release):
    """The API server rewrites each size in its canonical form. These groups need no running pods."""
    def sized(*sizes, class_name="missing"):
        added = [{"name": f"s{index}", "storage": {"size": size, "className": class_name}} for index, size in enumerate(sizes)]
        return [release.values["groups"][0], *added]

    release.helm(groups=sized("1.5Gi", "1.1Gi", "1000M", "1.0005G", "1.0000001G"))
    claims = [it["spec"]["volumeClaimTemplates"][0]["spec"] for it in get("statefulsets -l lockstep/group!=a")["items"]]
    assert [it["resources"]["requests"]["storage"] for it in claims] == ["1536Mi", "1181116006400m", "1G", "1000500k", "1000000100"]
    release.helm()
    release.helm(groups=sized("1536Mi", "1126.4Mi", "0.001T", "1000.5M", "1000.0001M"))
    refuse(release, "storage.size 1536Mi", groups=sized("1.610612737G"))
    refuse(release, 'storage.className "missing"', groups=sized("1.5Gi", class_name=""))


def refuse_identity_without_claims(release):
    run("kubectl delete statefulset -l lockstep/group!=a")
    run(f"kubectl delete pvc {NODES} --wait=false")
    refuse(release, "cells=8", cells=4)


def check(major):
    name = f"helm{major}"
    Path(name).mkdir()
    with contextlib.chdir(name), helm_version(major), Release(name) as release:
        install_without_secret(release)
        install_over_running_node(release)
        refuse_low_limit(release)
        refuse_changes(release)
        resize(release)
        compare_sizes(release)
        refuse_identity_without_claims(release)
        print(f"ok: Helm {major} applies nothing if an immutable field changes, and accepts equal sizes and a resize", flush=True)


if __name__ == "__main__":
    check(3)
    check(4)
