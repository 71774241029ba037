"""Upgrades a release while the API server adds a sidecar to the check's pod, or refuses a node's pod, or that pod cannot start."""

import base64
import contextlib
import http.server
import json
import re
import ssl
import threading
from pathlib import Path

import yaml
from cluster import create, get
from release import CHART, NODES, Release, delete_pods, pod_ids
from shell import run

CHECKS = "-l app.kubernetes.io/component=check"


class Injector(http.server.BaseHTTPRequestHandler):
    """Adds a container that never exits, as the webhook of a service mesh does."""

    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        defaults = yaml.safe_load((CHART / "values.yaml").read_text())
        sidecar = {
            "name": "envoy",
            "image": defaults["roll"]["image"],
            "command": ["sleep", "3600"],
            "securityContext": defaults["containerSecurityContext"],
        }
        patch = json.dumps([{"op": "add", "path": "/spec/containers/0", "value": sidecar}])
        review["response"] = {"uid": review["request"]["uid"], "allowed": True, "patchType": "JSONPatch", "patch": encode(patch)}
        body = json.dumps(review).encode()
        self.send_response_only(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def encode(text):
    return base64.b64encode(text.encode()).decode()


@contextlib.contextmanager
def sidecars_in_checks(namespace):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("certs/node.crt", "certs/node.key")
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Injector)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    create([{
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "MutatingWebhookConfiguration",
        "metadata": {"name": namespace},
        "webhooks": [{
            "name": "mesh.example.com",
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "clientConfig": {"url": f"https://localhost:{server.server_port}", "caBundle": encode(Path("certs/ca.crt").read_text())},
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
            "objectSelector": {"matchLabels": {"app.kubernetes.io/component": "check"}},
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
        }],
    }])
    try:
        yield
    finally:
        run(f"kubectl delete mutatingwebhookconfiguration {namespace}")
        server.shutdown()


def install(release):
    """The nodes wait for `init`, so the roll replaces them quickly. With two, it has work while one is absent."""
    release.helm(groups=[{"name": "a", "replicas": 2}], proxy={"replicas": 0}, roll={"timeoutSeconds": 150})
    run("kubectl wait job --all --for=condition=Complete --timeout 3m")


def check_with_sidecar(release):
    before = pod_ids(NODES)
    with sidecars_in_checks(release.namespace):
        output = release.helm(1, node=release.values["node"] | {"config": "misspelt = 1"})
        assert "misspelt" in output, output
        assert "has been rolled back" in output, output
        assert pod_ids(NODES) == before
        release.helm(node=release.values["node"] | {"config": "# valid"})
    assert not before & pod_ids(NODES)
    [check] = get(f"jobs {CHECKS}")["items"]
    assert check["status"].get("active"), check["status"]
    print("ok: a check fails or passes while a sidecar keeps its Job running", flush=True)


def exceed_quota(release):
    before = pod_ids(NODES)
    run("kubectl create quota small --hard requests.memory=3Gi")
    run("kubectl wait quota/small --for=jsonpath={.status.used} --timeout 1m")
    output = release.helm(1, node=release.values["node"] | {"resources": {"requests": {"cpu": "50m", "memory": "3Gi"}}})
    assert "lockstep-a-0 has been absent" in output, output
    command = re.search(r"kubectl .*", release.follow("kubectl get events"))[0]
    assert "exceeded quota: small" in run(command)
    after = pod_ids(NODES)
    assert len(after) == 2
    assert len(before & after) == 1
    print("ok: a pod that exceeds a quota fails the roll before its timeout, and returns with the rollback", flush=True)


def fail_without_rollback(release, reason, **changes):
    output = release.deploy(release.block("helm upgrade").replace("--atomic", ""), 1, changes)
    assert reason in output, output


def repeat_with_absent_node(release):
    """The quota has room for only one larger pod, so it refuses the last node, and no outdated one remains."""
    release.values["node"] |= {"resources": {"requests": {"cpu": "50m", "memory": "1600Mi"}}}
    fail_without_rollback(release, "lockstep-a-1 has been absent")
    fail_without_rollback(release, "lockstep-a-1 has been absent")
    print("ok: a repeated upgrade fails while the last node is absent", flush=True)


def repeat_with_pending_node(release):
    survivor = pod_ids("-l statefulset.kubernetes.io/pod-name=lockstep-a-0")
    volume = get("pvc data-lockstep-a-1")["spec"]["volumeName"]
    path = get(f"pv {volume}")["spec"]["local"]["path"]
    run(f"mv {path} {path}.lost")
    run("kubectl delete quota small")
    run("kubectl annotate statefulset lockstep-a retried=1")
    run("kubectl wait pod/lockstep-a-1 --for=create --timeout 1m")
    fail_without_rollback(release, "s, waiting for lockstep-a-1", roll={"timeoutSeconds": 45})
    run(f"mv {path}.lost {path}")
    # The kubelet retries a failed mount only at growing intervals.
    delete_pods("lockstep-a-1")
    release.helm()
    assert get("pod lockstep-a-1")["status"]["phase"] == "Running"
    assert survivor < pod_ids(NODES)
    print("ok: a repeated upgrade fails while the last node cannot start, and passes once it runs", flush=True)


def main():
    with Release("admission") as release:
        install(release)
        check_with_sidecar(release)
        exceed_quota(release)
        repeat_with_absent_node(release)
        repeat_with_pending_node(release)


if __name__ == "__main__":
    main()
