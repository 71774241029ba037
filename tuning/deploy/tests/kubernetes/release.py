"""A Helm release that is operated with the commands of the Kubernetes guide."""

import contextlib
import re
from pathlib import Path

import yaml
from cluster import get, use_namespace
from shell import DEPLOY, documented, run, wait

CHART = DEPLOY / "helm"
NODES = "-l app.kubernetes.io/component=node"


class Release(contextlib.AbstractContextManager):
    """Has its own namespace, and the guide's certificates, backup volume and values."""

    def __init__(self, namespace):
        self.namespace = namespace
        self.endpoint = f"lockstep-client.{namespace}.svc.cluster.local:7400"
        use_namespace(namespace)
        for start in ["lockstep cert ca", "kubectl create -f", "cat > lockstep.yaml"]:
            self.follow(start)
        self.values = yaml.safe_load(Path("lockstep.yaml").read_text() + (CHART / "trial.yaml").read_text())

    def __exit__(self, failure, *_):
        if failure:
            print(run(f"kubectl get pods -o wide; kubectl logs {NODES} --prefix --tail -1 > nodes.log", None))
        else:
            run(f"kubectl delete namespace {self.namespace} --wait=false")

    def follow(self, start, code=0, **variables):
        """Runs the block of the guide that starts with the given text."""
        block = documented("kubernetes.md", start).replace(".locks.", f".{self.namespace}.").replace("tuning/deploy/helm", str(CHART))
        return run("".join(f"{name}={value}\n" for name, value in variables.items()) + block, code)

    def helm(self, verb, code=0, **changes):
        """Installs or upgrades. The changes to the values are kept unless Helm must refuse them."""
        Path("lockstep.yaml").write_text(yaml.safe_dump(self.values | changes))
        if code == 0:
            self.values |= changes
        return self.follow(f"helm {verb}", code)

    def create(self, **changes):
        assert "lockstep init" in self.helm("install", **changes)
        await_running(*pods_of("a"))
        self.follow("kubectl exec lockstep-a-0 -- lockstep init")
        self.verify("the cluster is installed")

    def verify(self, claim):
        """Waits until the release is ready and healthy, and returns the token of `helm test`."""
        output = self.follow("kubectl rollout status")
        pod = pods_of(self.values["groups"][0]["name"])[0]
        wait(claim, lambda: lockstep(pod, "health", None).startswith("healthy"))
        return int(re.search(r"token (\d+)", output)[1])

    def add_group(self, name, cells):
        """Adds a group, and runs the move that the notes print."""
        notes = self.helm("upgrade", groups=[*self.values["groups"], {"name": name}])
        [move] = re.findall("kubectl .* cells move .*", notes)
        run(f"CELLS={cells}\n{move}")
        self.verify(f"group {name} has cells {cells}")

    def lose_volume(self, pod):
        self.follow("kubectl delete pvc", POD=pod)
        await_running(pod)

    def replace(self, pod, peer):
        self.follow('kubectl exec "$PEER"', POD=pod, PEER=peer)
        self.verify(f"{pod} has replaced its lost volume")

    def host(self, pod):
        return f"{pod}.lockstep.{self.namespace}.svc.cluster.local"


def pods_of(group):
    return [f"lockstep-{group}-{index}" for index in range(3)]


def groups(*names):
    return [{"name": name} for name in names]


def lockstep(pod, command, code=0):
    return run(f"kubectl exec {pod} -- lockstep {command}", code)


def await_running(*pods):
    for pod in pods:
        run(f"kubectl wait pod/{pod} --for=create --timeout 3m")
        run(f"kubectl wait pod/{pod} --for=jsonpath={{.status.phase}}=Running --timeout 3m")


def pod_ids():
    """The uids of the nodes and proxies, none of which may have crashed."""
    pods = get("pods -l 'app.kubernetes.io/component in (node, proxy)'")["items"]
    assert not any(status["restartCount"] for pod in pods for status in pod["status"].get("containerStatuses", []))
    return {pod["metadata"]["uid"] for pod in pods if "deletionTimestamp" not in pod["metadata"]}
