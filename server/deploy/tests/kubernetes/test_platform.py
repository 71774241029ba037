"""Runs every kind of pod on an IPv6-only cluster, under a user id like those that OpenShift assigns."""

import json
from pathlib import Path

import yaml
from clients import Clients
from cluster import get
from release import CHART, NODES, Release, await_running, helm_version, pod_ids, pods_of
from shell import run, wait

USER = 1000680000


def render_pods(**values):
    values |= {"insecure": True, "initJob": True, "backup": {"claim": "backups"}}
    manifest = run(f"helm template lockstep {CHART} -f -", input=json.dumps(values))
    run("kubectl apply --dry-run=server -f -", input=manifest)
    pods = [it["spec"]["template"] for it in yaml.safe_load_all(manifest) if it and "template" in it.get("spec", {})]
    return {pod["metadata"]["labels"]["app.kubernetes.io/component"]: pod["spec"] for pod in pods}


def check_security_contexts():
    pods = render_pods(
        podSecurityContext={"runAsUser": None, "runAsGroup": None, "fsGroup": None},
        containerSecurityContext={"privileged": False, "readOnlyRootFilesystem": None},
        node={"seccompProfile": "lockstep.json"},
    )
    assert pods.keys() == {"node", "proxy", "init", "check", "roll"}
    for component, pod in pods.items():
        profile = {"type": "RuntimeDefault"}
        if component in ["node", "check"]:
            profile = {"type": "Localhost", "localhostProfile": "lockstep.json"}
        assert pod["securityContext"] == {"runAsNonRoot": True, "fsGroupChangePolicy": "OnRootMismatch", "seccompProfile": profile}, pod
        [container] = pod["containers"]
        assert container["securityContext"] == {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}, "privileged": False}
    for pod in render_pods(podSecurityContext=None, containerSecurityContext=None).values():
        assert pod["securityContext"] == pod["containers"][0]["securityContext"] == {}, pod


def main():
    for major in [3, 4]:
        with helm_version(major):
            check_security_contexts()
    print("ok: the values can change and remove the security settings of every pod", flush=True)
    with Release("platform") as release:
        release.helm(ipv6=True, podSecurityContext={"runAsUser": USER, "runAsGroup": None, "fsGroup": USER}, roll={"timeoutSeconds": 180})
        await_running(*pods_of("a"))
        [address] = get("pod lockstep-a-0")["status"]["podIPs"]
        assert ":" in address["ip"]
        # The roll can replace these unready nodes only if it reaches their IPv6 addresses.
        before = pod_ids(NODES)
        release.helm(node=release.values["node"] | {"podAnnotations": {"changed": "yes"}})
        assert not before & pod_ids(NODES)
        release.helm(initJob=True)
        release.verify("the Job creates the cluster")
        wait("a backup is saved", lambda: "epoch-0" in release.follow("kubectl exec lockstep-a-0 -- lockstep snapshot list"))
        volume = get(f"pv {get('pvc lockstep-backups')['spec']['volumeName']}")
        assert {it.stat().st_uid for it in Path(volume["spec"]["local"]["path"]).rglob("*.backup")} == {USER}
        with Clients(release) as clients:
            before = pod_ids(NODES)
            release.helm(image=release.values["image"] | {"tag": "next"})
            assert not before & pod_ids(NODES)
            clients.check("the nodes and proxies roll over IPv6, under an arbitrary user")
        assert not clients.failures, clients.failures


if __name__ == "__main__":
    main()
