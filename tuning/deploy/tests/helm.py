"""Installs the chart in a real Kubernetes control plane, and runs its pods in podman. `.ci/deploy` runs this."""

import base64
import contextlib
import json
import os
import re
import ssl
import subprocess
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path

from sandbox import DEPLOY, GATEWAY, PODMAN, Container, create_network, documented, run, take_lease, wait

CHART = DEPLOY / "helm"
SERVER, TOKEN = "https://127.0.0.1:6443", os.urandom(16).hex()
# Like the kubelet's probes, this does not verify certificates.
OPENER = urllib.request.build_opener(
    urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=ssl._create_unverified_context())
)
# Small volumes, and no elections on a busy machine.
SMALL = """
node:
  cells: 2
  config: |
    cluster.segment_mib = 4
    timing = { heartbeat_ms = 200, election_ms_min = 2000, election_ms_max = 4000 }
proxy: {replicas: 1}
"""


def api(path, patch=None):
    headers = {"authorization": f"Bearer {TOKEN}", "content-type": "application/merge-patch+json"}
    body, method = (json.dumps(patch).encode(), "PATCH") if patch else (None, "GET")
    with OPENER.open(urllib.request.Request(f"{SERVER}/api/v1/{path}", body, headers, method=method), timeout=30) as reply:
        return json.load(reply)


def status_of(url):
    try:
        return OPENER.open(url, timeout=5).status
    except OSError as error:
        return getattr(error, "code", None)


def start_control_plane(stack):
    def start(command):
        with open(f"{command.split()[0]}.log", "w") as log:
            stack.callback(stack.enter_context(subprocess.Popen(command.split(), stdout=log, stderr=log)).kill)

    os.environ["KUBECONFIG"] = str(Path("kubeconfig").resolve())
    run(f"""
        openssl genrsa -out accounts.key 2048
        echo {TOKEN},admin,admin,system:masters > tokens.csv
        kubectl config set-cluster test --server {SERVER} --insecure-skip-tls-verify
        kubectl config set-credentials test --token {TOKEN}
        kubectl config set-context test --cluster test --user test
        kubectl config use-context test
    """)
    start("etcd --data-dir etcd")
    start(f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir api --token-auth-file tokens.csv
        --bind-address 127.0.0.1 --advertise-address {GATEWAY} --service-cluster-ip-range 10.75.0.0/24
        --service-account-key-file accounts.key --service-account-signing-key-file accounts.key --service-account-issuer test""")
    wait("the API server is ready", lambda: run("kubectl get --raw /readyz", None).strip() == "ok")
    start("""kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 --controllers
        statefulset,deployment,replicaset,job,serviceaccount,garbagecollector,pvc-protection""")


def use_namespace(name):
    run(f"""
        kubectl create namespace {name}
        kubectl label namespace {name} pod-security.kubernetes.io/{{enforce,warn}}=restricted
        kubectl config set-context --current --namespace {name}
    """)


class Kubelet(threading.Thread):
    """Runs a namespace's pods and reports their readiness. It never restarts a container, so a crash fails the test."""

    def __init__(self, namespace):
        super().__init__()
        self.namespace, self.is_stopping = namespace, threading.Event()
        self.containers, self.by_name = {}, {}

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.is_stopping.set()
        self.join()
        for container in self.containers.values():
            container.stop()

    def get(self, path, patch=None):
        return api(f"namespaces/{self.namespace}/{path}", patch)

    def run(self):
        while not self.is_stopping.wait(1):
            pods = {it["metadata"]["uid"]: it for it in self.get("pods")["items"] if "deletionTimestamp" not in it["metadata"]}
            for uid in self.containers.keys() - pods.keys():
                self.containers.pop(uid).stop()
            for uid, pod in pods.items():
                try:
                    if uid not in self.containers:
                        self.containers[uid] = self.by_name[pod["metadata"]["name"]] = self.start_pod(pod)
                    self.report(pod, self.containers[uid])
                except urllib.error.HTTPError as error:
                    # A pod stays pending while an object that it needs is missing.
                    assert error.code in (404, 409), error

    def volume(self, pod, volume):
        if claim := volume.get("persistentVolumeClaim"):
            metadata = self.get(f"persistentvolumeclaims/{claim['claimName']}")["metadata"]
            if "deletionTimestamp" in metadata:
                raise urllib.error.HTTPError(None, 404, "the claim is being deleted", None, None)
            path, files = Path(f"volumes/{metadata['uid']}"), {}
            (path / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
        else:
            path, files = Path(f"volumes/{pod['metadata']['uid']}-{volume['name']}"), {}
            path.mkdir(parents=True, exist_ok=True)
        if source := volume.get("configMap"):
            files = self.get(f"configmaps/{source['name']}")["data"]
        elif source := volume.get("secret"):
            data = self.get(f"secrets/{source['secretName']}")["data"]
            files = {name: base64.b64decode(value).decode() for name, value in data.items()}
        # As with fsGroup, root owns the volume, and the pod has access through its group.
        os.chown(path, 0, pod["spec"]["securityContext"]["fsGroup"])
        path.chmod(0o2775)
        for name, text in files.items():
            (path / name).write_text(text)
            (path / name).chmod(source["defaultMode"])
        return path.resolve()

    def start_pod(self, pod):
        name, spec = pod["metadata"]["name"], pod["spec"]
        [container], security = spec["containers"], spec["securityContext"]
        environment = {it["name"]: it["value"] for it in container["env"]}
        for source in container.get("envFrom", []):
            environment |= self.get(f"configmaps/{source['configMapRef']['name']}").get("data", {})
        volumes = {it["name"]: self.volume(pod, it) for it in spec["volumes"]}
        assert container["securityContext"]["readOnlyRootFilesystem"]
        options = [f"--hostname={name}", f"--user={security['runAsUser']}:{security['runAsGroup']}"]
        options += ["--read-only", "--cap-drop=all", "--security-opt=no-new-privileges"]
        if profile := security["seccompProfile"].get("localhostProfile"):
            options.append(f"--security-opt=seccomp={DEPLOY / profile}")
        options += [f"--env={key}={value}" for key, value in environment.items()]
        for mount in container["volumeMounts"]:
            options.append(f"--volume={volumes[mount['name']]}:{mount['mountPath']}:{'ro' if mount.get('readOnly') else 'rw'}")
        names = [name]
        for service in self.get("services")["items"]:
            if service["spec"]["selector"].items() <= pod["metadata"]["labels"].items():
                host = f"{service['metadata']['name']}.{self.namespace}.svc"
                if service["spec"]["clusterIP"] != "None":
                    names.append(host)
                elif spec.get("subdomain") == service["metadata"]["name"] and service["spec"]["publishNotReadyAddresses"]:
                    names.append(f"{spec['hostname']}.{host}.cluster.local")
        return Container(names, options, container["args"])

    def report(self, pod, container):
        phase = {None: "Running", 0: "Succeeded"}.get(container.process.poll(), "Failed")
        ready = str(phase == "Running" and self.probe(pod, "readinessProbe") == 200)
        if (phase, [ready]) != (pod["status"]["phase"], [it["status"] for it in pod["status"].get("conditions", [])]):
            condition = {"type": "Ready", "status": ready, "lastTransitionTime": time.strftime("%FT%TZ", time.gmtime())}
            patch = {"metadata": {"uid": pod["metadata"]["uid"]}, "status": {"phase": phase, "conditions": [condition]}}
            patch["metadata"]["resourceVersion"] = pod["metadata"]["resourceVersion"]
            self.get(f"pods/{pod['metadata']['name']}/status", patch)

    def probe(self, pod, kind):
        [container], running = pod["spec"]["containers"], self.containers.get(pod["metadata"]["uid"])
        if kind not in container or not running:
            return None
        request = container[kind]["httpGet"]
        [port] = [it["containerPort"] for it in container["ports"] if it["name"] == request["port"]]
        return status_of(f"{request['scheme'].lower()}://{running.address}:{port}{request['path']}")

    def is_waiting(self, name):
        """Whether a node is live but not ready."""
        pods = [it for it in self.get("pods")["items"] if it["metadata"]["name"] == name]
        kinds = ["startupProbe", "livenessProbe", "readinessProbe"]
        return [self.probe(pod, kind) for pod in pods for kind in kinds] == [200, 200, 503]

    def follow(self, start, variables=""):
        """Runs a block of the documentation. `kubectl exec` needs a real kubelet, so podman replaces it."""
        ids = " ".join(f"[{name}]={container.id}" for name, container in self.by_name.items())
        block = documented(start).replace(".locks.", f".{self.namespace}.")
        block = re.sub(r"kubectl exec (-i )?(\S+) --", rf"{PODMAN} exec \1${{ids[\2]}}", block)
        run(f"declare -A ids=({ids})\n{variables}\n{block}")


def validate():
    use_namespace("validate")
    everything = {
        "image": {"tag": "1", "pullSecrets": ["registry"]},
        "tls": {"nodeSecret": "a", "proxySecret": "b", "denyList": [f"spki-sha256:{digit * 64}" for digit in "01"]},
        "admins": ["cert:ops"],
        "networkPolicy": {"enabled": True, "clients": [{"namespaceSelector": {}}]},
        "node": {
            "podLabels": {"a": "b"}, "affinity": {"nodeAffinity": {}},
            "replicas": 5, "storage": {"className": "fast"}, "seccompProfile": "lockstep.json", "serviceAccountName": "s3",
            "envFrom": [{"secretRef": {"name": "aws"}}], "podAnnotations": {"a": "b"}, "priorityClassName": "high",
            "nodeSelector": {"a": "b"}, "tolerations": [{"operator": "Exists"}], "spread": {"zones": "DoNotSchedule"},
        },
        "proxy": {"args": ["--threads=2"], "podAnnotations": {"a": "b"}, "podLabels": {"a": "b"}},
    }
    Path("everything.json").write_text(json.dumps(everything))
    for values in ["--set insecure=true", "--set insecure=true,node.replicas=1,proxy.replicas=0", "-f everything.json"]:
        run(f"helm lint --strict {CHART} {values}")
        run(f"helm template x {CHART} {values} | kubectl apply --dry-run=server --warnings-as-errors -f -")
    privileged = f"helm template x {CHART} --set insecure=true | sed /runAsNonRoot/d"
    assert "PodSecurity" in run(f"{privileged} | kubectl apply --dry-run=server --warnings-as-errors -f -", 1)
    for values, error in [
        ("insecure=false", "set either tls."),
        ("tls.nodeSecret=a,admins[0]=cert:ops", "set either tls.proxySecret"),
        ("insecure=true,tls.nodeSecret=a", "set either tls.nodeSecret"),
        ("tls.nodeSecret=a,tls.proxySecret=b", "set admins"),
        ("tls.nodeSecret=a,tls.proxySecret=b,admins[0]=ops", "admins"),
        ("insecure=true,admins[0]=cert:ops", "admins needs TLS"),
        ("insecure=true,node.replica=5", "replica"),
        ("insecure=true,node.cells=65", "cells"),
    ]:
        assert error in run(f"helm template x {CHART} --set '{values}'", 1), values
    sizes = [run(f"helm template x {CHART} --set insecure=true,node.replicas={count}") for count in (3, 4)]
    assert len({re.search("checksum/config: .*", text)[0] for text in sizes}) == 1, "resizing restarts the nodes"
    print("ok: the API server accepts the chart under the restricted level, and the chart rejects invalid values")


def exercise(kubelet, take_lock, backend):
    nodes = [f"lockstep-{index}" for index in range(3)]
    lockstep = lambda command, code=0: kubelet.by_name[nodes[0]].exec(f"lockstep {command}", code)
    await_health = lambda claim: wait(claim, lambda: lockstep("health", None).startswith("healthy"))
    await_health(f"{kubelet.namespace}: the installed cluster is healthy")
    assert all(backend in kubelet.by_name[name].log.read_text() for name in nodes)
    tokens = [take_lock()]

    kubelet.follow("kubectl delete pvc")
    wait("a node that lost its volume waits", lambda: kubelet.is_waiting(nodes[2]))
    tokens.append(take_lock())
    kubelet.follow("kubectl exec lockstep-0 -- lockstep members replace")
    await_health("the node is replaced")

    before = dict(kubelet.by_name)
    run(f"helm upgrade lockstep {CHART} --reuse-values --set node.podAnnotations.restart=now --wait")
    assert all(kubelet.by_name[name] is not before[name] for name in nodes) and "init" not in run("kubectl get jobs")
    await_health("a rolling upgrade completes")
    tokens.append(take_lock())

    run(f"{PODMAN} exec {kubelet.by_name[nodes[0]].id} lockstep snapshot save - > backup")
    run(f"kubectl delete pvc --all --wait=false; kubectl delete pod {' '.join(nodes)}")
    wait("the nodes wait after the loss of all volumes", lambda: all(map(kubelet.is_waiting, nodes)))
    run(f"helm upgrade lockstep {CHART} --reuse-values; helm rollback lockstep 1")
    wait("a rollback recreates the Job's pod", lambda: "lockstep-init" in run("kubectl get pods"))
    time.sleep(10)
    wait("neither an upgrade nor a rollback creates a new cluster", lambda: all(map(kubelet.is_waiting, nodes)))
    assert "waiting for init" in lockstep("health", 2)

    kubelet.follow("for i in 0 1 2", "GRACE=0s EPOCH=1")
    await_health("the backup is restored")
    tokens.append(take_lock())
    assert tokens == sorted(set(tokens)), tokens


def main(stack):
    create_network()
    start_control_plane(stack)
    validate()
    Path("small.yaml").write_text(SMALL)

    use_namespace("plain")
    with Kubelet("plain") as kubelet:
        run(f"helm install lockstep {CHART} -f small.yaml --set insecure=true --wait")
        exercise(kubelet, lambda: take_lease("http://lockstep-proxy.plain.svc:7410"), '"io":"epoll"')

    use_namespace("locks")
    with Kubelet("locks") as kubelet:
        run(documented("lockstep cert ca prod"))
        install = documented("helm install").strip().replace("tuning/deploy/helm", str(CHART))
        run(f"{install} -f small.yaml --set node.seccompProfile=seccomp.json")
        policy = '[principals."cert:ops"]\n[namespaces.demo]\nlock = ["cert:ops"]\n'
        Path("policy.toml").write_text(policy)
        ops = "--tls-ca certs/ca.crt --tls-cert certs/ops.crt --tls-key certs/ops.key"
        run(f"lockstep policy apply policy.toml --endpoints lockstep-0.lockstep.locks.svc.cluster.local:7400 {ops}")
        ops = "--cacert certs/ca.crt --cert certs/ops.crt --key certs/ops.key"
        exercise(kubelet, lambda: take_lease("https://lockstep-proxy.locks.svc:7410", ops), '"io":"uring"')


if __name__ == "__main__":
    with contextlib.ExitStack() as processes:
        main(processes)
