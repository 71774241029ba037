"""A Helm release that is operated with the commands of the Kubernetes guide."""

import contextlib
import json
import os
import re
from pathlib import Path

import yaml
from cluster import get, use_namespace
from shell import DEPLOY, documented, run, wait

CHART = DEPLOY / "helm"
NODES = "-l app.kubernetes.io/component=node"
JOBS = "-l 'app.kubernetes.io/component in (check, roll)'"
ROLLS = "-l app.kubernetes.io/component=roll"
# Longer than a pod takes to start and become ready.
SETTLE_SECONDS = 25


class Release(contextlib.AbstractContextManager):
    """Has its own namespace, and the guide's certificates, deny-list, backup volume and values."""

    def __init__(self, namespace):
        self.namespace = namespace
        self.jobs = []
        self.endpoint = f"lockstep-client.{namespace}.svc.cluster.local:7400"
        use_namespace(namespace)
        for start in ["lockstep cert ca", "touch denied", "kubectl create -f", "cat > lockstep.yaml"]:
            self.follow(start)
        self.values = yaml.safe_load(Path("lockstep.yaml").read_text() + (CHART / "trial.yaml").read_text())

    def __exit__(self, failure, *_):
        if failure:
            print(run(f"kubectl get pods -o wide; kubectl logs {ROLLS} --prefix; kubectl logs {NODES} --prefix --tail -1 > nodes.log", None))
        else:
            run(f"kubectl delete namespace {self.namespace} --wait=false")

    def block(self, start):
        """The block of the guide that starts with the given text."""
        return re.sub(r"\blocks\b", self.namespace, documented("kubernetes.md", start)).replace("server/deploy/helm", str(CHART))

    def follow(self, start, code=0, **variables):
        return run("".join(f"{name}={value}\n" for name, value in variables.items()) + self.block(start), code)

    def deploy(self, command, code, changes):
        """The changes to the values are kept unless the command must refuse them."""
        Path("lockstep.yaml").write_text(yaml.safe_dump(self.values | changes))
        if code == 0:
            self.values |= changes
        return run(command, code)

    def helm(self, code=0, **changes):
        return self.deploy(self.block("helm upgrade --install --atomic"), code, changes)

    def apply(self, code=0, **changes):
        """Leaves earlier Jobs running, and also applies the hook, so that several Jobs overlap."""
        output = self.deploy(f"helm template lockstep {CHART} -f lockstep.yaml | kubectl apply -f -", code, changes)
        self.jobs = re.findall(r"(job.batch/lockstep-roll-\w+) created", output)
        return output

    def await_jobs(self, condition):
        """Waits for the roll Jobs of the last `apply`, and returns their logs."""
        run(f"kubectl wait {' '.join(self.jobs)} --for=condition={condition} --timeout 6m")
        return "".join(run(f"kubectl logs {job}") for job in self.jobs)

    def sync(self, code=0, **changes):
        return self.deploy(self.block("helm template"), code, changes)

    def create(self, **changes):
        assert "lockstep init" in self.helm(**changes)
        self.follow("kubectl wait pod/lockstep-a-0")
        self.verify("the cluster is installed with --atomic")

    def verify(self, claim):
        """Waits until the release is up to date, ready and healthy, and returns a new token."""
        wait("all nodes are up to date and ready", is_rolled_out, 400)
        run("kubectl rollout status deployment/lockstep-proxy --timeout 5m")
        pod = pods_of(self.values["groups"][0]["name"])[0]
        wait(claim, lambda: lockstep(pod, "health", None).startswith("healthy"))
        return self.take_lock(pod)

    def take_lock(self, pod):
        output = lockstep(pod, f"lock /ls/demo/job --endpoints {self.endpoint} --timeout 1m -- lockstep get /ls/demo/job")
        return int(re.search(r"token (\d+)", output)[1])

    def add_group(self, name, cells):
        """Adds a group, and runs the move that the notes print."""
        names = ",".join([*(group["name"] for group in self.values["groups"]), name])
        run(self.block("lockstep cert node").replace("a,b", names))
        notes = self.helm(groups=[*self.values["groups"], {"name": name}])
        [move] = re.findall(f"kubectl .* cells move .* --to lockstep-{name}-.*", notes)
        await_running(*pods_of(name))
        run(f"CELLS={cells}\n{move}")
        run(f"kubectl wait pod -l lockstep/group={name} --for=condition=Ready --timeout 3m")
        print(f"ok: group {name} is added with --atomic, and has cells {cells}", flush=True)

    def can_evict(self, pod):
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
        reply = run(f"kubectl create --raw '/api/v1/namespaces/{self.namespace}/pods/{pod}/eviction?dryRun=All' -f -", None, input=eviction)
        assert "Success" in reply or "disruption budget" in reply, reply
        return "Success" in reply

    def lose_volume(self, pod):
        self.follow("kubectl delete pvc", POD=pod)
        await_running(pod)

    def replace(self, pod, peer):
        self.follow('kubectl exec "$PEER"', POD=pod, PEER=peer)
        self.verify(f"{pod} has replaced its lost volume")

    def host(self, pod):
        return f"{pod}.{self.namespace}.svc.cluster.local"


@contextlib.contextmanager
def helm_version(major):
    """Makes `helm` run version 3 or 4."""
    original = os.environ["PATH"]
    if major == 3:
        os.environ["PATH"] = f"{os.environ['LOCKSTEP_KUBERNETES_HELM3']}:{original}"
    try:
        assert run("helm version --short").startswith(f"v{major}.")
        yield
    finally:
        os.environ["PATH"] = original


def is_rolled_out():
    return all(
        it["status"].get("observedGeneration") == it["metadata"]["generation"]
        and it["status"].get("updatedReplicas") == it["status"].get("readyReplicas") == it["spec"]["replicas"]
        for it in get("statefulsets")["items"]
    )


def proxy_urls():
    """The addresses that the release's notes tell clients to list."""
    [urls] = re.findall(r"LOCKSTEP_PROXY=(\S+)", run("helm get notes lockstep"))
    return urls.split(",")


def pods_of(group):
    return [f"lockstep-{group}-{index}" for index in range(3)]


def groups(*names):
    return [{"name": name} for name in names]


def lockstep(pod, command, code=0):
    return run(f"kubectl exec {pod} -- lockstep {command}", code)


def delete_pods(*pods):
    """Waits by uid, because kubectl can wait forever on a replacement of the same name (kubernetes/kubernetes#135562)."""
    old = {get(f"pod {pod}")["metadata"]["uid"] for pod in pods}
    run(f"kubectl delete pod {' '.join(pods)} --wait=false")
    wait("the old pods are gone", lambda: old.isdisjoint(it["metadata"]["uid"] for it in get("pods")["items"]))


def await_running(*pods):
    for pod in pods:
        run(f"kubectl wait pod/{pod} --for=create --timeout 3m")
        run(f"kubectl wait pod/{pod} --for=jsonpath={{.status.phase}}=Running --timeout 3m")


def pod_ids(query="-l 'app.kubernetes.io/component in (node, proxy)'"):
    """The uids of several pods, none of which may have crashed."""
    pods = get(f"pods {query}")["items"]
    assert not any(status["restartCount"] for pod in pods for status in pod["status"].get("containerStatuses", []))
    return {pod["metadata"]["uid"] for pod in pods if "deletionTimestamp" not in pod["metadata"]}
