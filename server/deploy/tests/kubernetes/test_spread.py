"""Checks the spread rules with the real scheduler, on Nodes that have no kubelet."""

from collections import Counter

import yaml
from cluster import create, get, use_namespace
from release import CHART
from shell import run, wait


def add_hosts(pool, *names):
    """A name's first letter is its zone. The taint keeps other tests' pods away."""
    create([{
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {
            "name": f"{pool}-{name}",
            "labels": {"pool": pool, "kubernetes.io/hostname": f"{pool}-{name}", "topology.kubernetes.io/zone": name[0]},
        },
        "spec": {"taints": [{"key": "no-kubelet", "effect": "NoSchedule"}]},
        "status": {"capacity": {"cpu": "64", "memory": "256Gi", "pods": "100"}},
    } for name in names])


def install(pool, groups):
    use_namespace(pool)
    node = {"nodeSelector": {"pool": pool}, "tolerations": [{"key": "no-kubelet"}]}
    values = {"insecure": True, "groups": groups, "node": node, "proxy": {"replicas": 0}}
    run(f"helm install lockstep {CHART} -f -", input=yaml.safe_dump(values))


def expect(group, per_zone, pending=0):
    def is_settled():
        pods = get(f"pods -l lockstep/group={group}")["items"]
        hosts = [pod["spec"]["nodeName"].split("-")[1] for pod in pods if "nodeName" in pod["spec"]]
        assert len(set(hosts)) == len(hosts), f"group {group} shares a host: {hosts}"
        refused = sum("topology spread" in str(pod["status"]) for pod in pods)
        return sorted(Counter(host[0] for host in hosts).values()) == per_zone and refused == pending

    wait(f"group {group} has {per_zone} nodes per zone, and {pending} pending", is_settled)


def main():
    strict = {"spread": {"zones": "DoNotSchedule"}}
    add_hosts("few", "x1")
    install("few", [{"name": "a"}, {"name": "b"} | strict, {"name": "c", "replicas": 5}])
    expect("a", [1], pending=2)
    add_hosts("few", "x2", "y1")
    expect("a", [1, 2])
    expect("b", [1, 1], pending=1)
    expect("c", [1, 2], pending=2)

    add_hosts("many", "x1", "x2", "x3", "x4", "x5", "y1", "y2", "z1", "z2")
    install("many", [{"name": "a"}, {"name": "b"} | strict, {"name": "c", "replicas": 5} | strict])
    expect("a", [1, 1, 1])
    expect("b", [1, 1, 1])
    expect("c", [1, 2, 2])
    run("kubectl delete namespace few many --wait=false; kubectl delete nodes -l pool")


if __name__ == "__main__":
    main()
