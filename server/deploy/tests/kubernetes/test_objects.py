"""Checks the rendered objects, including those for cert-manager and the Prometheus Operator, and the errors for invalid values."""

import base64
import json
from pathlib import Path

import yaml
from cloudcoil.models.cert_manager.v1 import Certificate
from cloudcoil.models.prometheus_operator.v1 import PodMonitor, PrometheusRule
from cluster import get
from release import CHART, Release, helm_version, lockstep
from shell import DEPLOY, run

MODELS = {model.__name__: model for model in [Certificate, PodMonitor, PrometheusRule]}
POD_SETTINGS = {
    "podLabels": {"a": "b"},
    "podAnnotations": {"a": "b"},
    "affinity": {"nodeAffinity": {}},
    "priorityClassName": "system-cluster-critical",
    "nodeSelector": {"a": "b"},
    "tolerations": [{"operator": "Exists"}],
    "spread": {"zones": "DoNotSchedule"},
}
EVERYTHING = {
    "image": {"tag": "1", "pullSecrets": ["registry"]},
    "tls": {
        "certManager": {"issuerRef": {"kind": "Issuer", "name": "ca"}, "cluster": "prod", "proxyHosts": ["locks.example.com"]},
        "denyListConfigMap": "lockstep-denied",
    },
    "admins": ["cert:ops"],
    "backup": {"url": "s3://backups/prod/"},
    "initJob": True,
    "monitoring": {"podMonitor": True, "tokenSecret": "scraper", "rules": True, "labels": {"release": "prometheus"}},
    "networkPolicy": {"enabled": True, "clients": [{"namespaceSelector": {}}]},
    "groups": [{"name": "a"}, {"name": "2", "replicas": 5, "storage": {"className": "fast"}}],
    "node": POD_SETTINGS | {"seccompProfile": "lockstep.json", "serviceAccountName": "s3", "envFrom": [{"secretRef": {"name": "aws"}}]},
    "proxy": POD_SETTINGS,
    "roll": {key: value for key, value in POD_SETTINGS.items() if key not in ["affinity", "spread"]},
}


def validate(values):
    """Returns the specs of the custom resources, by kind."""
    Path("values.json").write_text(json.dumps(values))
    run(f"helm lint --strict {CHART} -f values.json")
    objects = [it for it in yaml.safe_load_all(run(f"helm template lockstep {CHART} -f values.json")) if it]
    built_in = yaml.safe_dump_all(it for it in objects if it["kind"] not in MODELS)
    run("kubectl apply --dry-run=server --warnings-as-errors -f -", input=built_in)
    hooks = [it["metadata"] for it in objects if "helm.sh/hook" in it["metadata"].get("annotations", {})]
    assert [it["labels"]["app.kubernetes.io/component"] for it in hooks] == ["roll"]
    services = {it["metadata"]["name"] for it in objects if it["kind"] == "Service"}
    specs = {}
    for custom in (it for it in objects if it["kind"] in MODELS):
        MODELS[custom["kind"]].model_validate(custom, extra="forbid")
        specs.setdefault(custom["kind"], []).append(custom["spec"])
    names = {name for spec in specs.get("Certificate", []) for name in spec["dnsNames"]} - {"localhost", "locks.example.com"}
    assert all(name.split(".")[0] in services for name in names), names
    return specs


def check_values():
    for values, error in [
        ("insecure=false,admins={cert:ops}", "set tls."),
        ("insecure=false,admins={cert:ops},tls.nodeSecret=a,tls.denyListConfigMap=c", "set tls.proxySecret"),
        ("insecure=false,admins={cert:ops},tls.nodeSecret=a,tls.proxySecret=b", "set tls.denyListConfigMap"),
        ("insecure=false,admins={cert:ops},tls.nodeSecret=a,tls.proxySecret=b,tls.denyList={a}", "copy its entries"),
        ("insecure=false,admins={cert:ops},tls.certManager.issuerRef.name=a,tls.denyListConfigMap=c", "set tls.certManager.cluster"),
        ("insecure=false,tls.nodeSecret=a,tls.proxySecret=b", "set admins"),
        ("insecure=false,tls.nodeSecret=a,tls.proxySecret=b,admins={ops}", "admins"),
        ("tls.nodeSecret=a", "set only one of the TLS"),
        ("admins={cert:ops}", "admins needs TLS"),
        ("backup.claim=a,backup.url=s3://b/", "set only one of backup"),
        ("node.replica=5", "replica"),
        ("initJob=true", "initJob needs backup"),
        ("cells=65", "cells"),
        ("groups[0].name=proxy", "name"),
        ("groups[0].name=a,groups[1].name=a", "listed twice"),
        ("groups[0].name=a,groups[0].resources.requests.memory=1Gi", "group a has too little memory"),
        ("node.resources.requests.memory=512Mi", "at least 916Mi"),
        ("node.resources.requests.memory=2GB", "cannot read"),
        ("node.resources.requests=null", "needs a memory request"),
        ("proxy.clusterId=production", "clusterId"),
        ("proxy.resources.requests.memory=64Mi", "at least 128Mi"),
    ]:
        assert error in run(f"helm template x {CHART} --set insecure=true --set '{values}'", 1), values
    for values, line in [
        ("cells=8", "cell_memory_mib = 57"),
        ("cells=8", "--memory-mib=512"),
        ("cells=2,node.resources.requests.memory=1.5Gi", "cell_memory_mib = 128"),
        ("node.resources.requests.memory=2147483648", "cell_memory_mib = 57"),
        ("node.shards=null", "cell_memory_mib = 20"),
        ("cellMemoryMib=300", "cell_memory_mib = 300"),
        ("proxy.resources.requests=null,proxy.resources.limits.memory=1G", "--memory-mib=635"),
        (f"proxy.clusterId={'a' * 32}", 'LOCKSTEP_CLUSTER_ID\n              value: "' + "a" * 32 + '"'),
    ]:
        assert f"{line}\n" in run(f"helm template x {CHART} --set 'insecure=true,{values}'"), values
    print("ok: the chart rejects invalid values, and derives the memory limits")


def workloads_of(manifest):
    objects = filter(None, yaml.safe_load_all(manifest))
    return yaml.safe_dump_all(it for it in objects if it["kind"] in ["Deployment", "Job", "StatefulSet"])


def check_limits():
    def render(code, **values):
        return run(f"helm template x {CHART} --set insecure=true -f -", code, input=json.dumps(values))

    def limited(**limits):
        return {"resources": {"limits": limits}}

    for memory in ["2047Mi", "1.9Gi", "2G", "2e9", "2E9", "2147483647000m", 2147483647, 0]:
        assert "memory limit of group a" in render(1, node=limited(memory=memory)), memory
    for cpu in ["499m", "0.4", 0.4]:
        assert "cpu limit of group a" in render(1, node=limited(cpu=cpu)), cpu
    assert "limit of group b" in render(1, groups=[{"name": "a"}, {"name": "b"} | limited(memory="1Gi")])
    assert "limit of the proxies" in render(1, proxy=limited(memory="512Mi"))
    assert "limit of the roll" in render(1, roll=limited(memory="32Mi"))
    assert "cannot read" in render(1, node=limited(memory="4GB"))

    sizes = ["2Gi", "2048Mi", "+2.Gi", ".5Ti", "3G", "3e9", "3E+9", "1E", "1Ei", "2147483648000m", 2147483648]
    valid = [limited(memory=it) for it in sizes]
    valid += [limited(cpu=it) for it in ["500m", "500000u", "500000000n", "5e-1", 0.5, 1]]
    valid.append(limited(**{"ephemeral-storage": "1Gi"}))
    manifest = render(0, groups=[{"name": f"g{index}"} | it for index, it in enumerate(valid)])
    run("kubectl create --dry-run=server -f -", input=workloads_of(manifest))
    render(0, node=limited(memory=None), proxy={"resources": {"limits": None}}, roll={"resources": None})
    unlimited = limited(cpu=None, memory=None)
    manifest = render(0, node=unlimited, proxy=unlimited, roll=unlimited)
    run("kubectl create --dry-run=server -f -", input=workloads_of(manifest))
    render(0, node={"resources": {"requests": None, "limits": {"memory": "1Gi"}}})
    render(0, node=limited(memory="1Gi"), groups=[{"name": "a"} | limited(memory="3Gi")])
    render(0, proxy=limited(memory="1Mi") | {"replicas": 0}, roll=limited(memory="1Mi") | {"enabled": False})
    print("ok: the chart refuses a limit only if it is below its pod's request")


def check_short_names(release):
    """The cluster runs with the names of the chart's Certificate. The guide has two commands that issue a node's."""
    names = ["lockstep-client", "lockstep-client.objects", "lockstep-client.objects.svc"]
    run("cp certs/node.crt first.crt")
    release.follow("lockstep cert node")
    for name in names:
        run(f"openssl verify -CAfile certs/ca.crt -verify_hostname {name} first.crt certs/node.crt")
        lockstep("lockstep-a-0", f"lock /ls/demo/job --endpoints {name}:7400 -- lockstep --version")
    print("ok: the nodes' certificates cover the short names of the client Service")


def check_commands_in_pod(release):
    release.follow("kubectl exec lockstep-a-0 -- lockstep serve")
    assert "cluster.members" in release.follow("kubectl get pod lockstep-a-0")
    assert "ok: 8 snapshots" in release.follow("file=$(mktemp")
    print("ok: the guide's commands check and print the configuration, and fetch a backup")


def check_longest_names():
    manifest = run(f"helm template {'x' * 30} {CHART} --set insecure=true")
    run("kubectl apply --dry-run=server -f -", input=manifest)
    assert "too long" in run(f"helm template {'x' * 31} {CHART} --set insecure=true", 1)
    print("ok: the longest release name yields valid object names")


def issue(spec):
    """Creates the Secret that a Certificate describes."""
    names = [f"DNS:{name}" for name in spec["dnsNames"]] + [f"URI:{uri}" for uri in spec["uris"]]
    usages = [usage.replace(" auth", "Auth") for usage in spec["usages"] if usage.endswith(" auth")]
    run(f"""
        openssl req -x509 -config /dev/null -CA certs/ca.crt -CAkey certs/ca.key -days 90 -subj /CN={spec["commonName"]} \
            -newkey ec -pkeyopt ec_paramgen_curve:P-{spec["privateKey"]["size"]} -nodes -keyout tls.key -out tls.crt \
            -addext 'subjectAltName={",".join(names)}' -addext extendedKeyUsage={",".join(usages)}
        kubectl create secret generic {spec["secretName"]} --from-file=certs/ca.crt,tls.crt,tls.key
    """)


def scrape(spec):
    """Scrapes the pods that a PodMonitor selects, and returns their number."""
    [endpoint] = spec["podMetricsEndpoints"]
    tls = endpoint["tlsConfig"]
    secret = tls["ca"]["secret"]
    Path("scrape.crt").write_bytes(base64.b64decode(get(f"secret {secret['name']}")["data"][secret["key"]]))
    pods = get("pods -l " + ",".join(map("=".join, spec["selector"]["matchLabels"].items())))["items"]
    for pod in pods:
        [port] = [it["containerPort"] for it in pod["spec"]["containers"][0]["ports"] if it["name"] == endpoint["port"]]
        address = f"{pod['status']['podIP']}:{port}"
        url = f"{endpoint['scheme']}://{tls['serverName']}/metrics"
        assert "tls_expiry" in run(f"curl -sSf --cacert scrape.crt --connect-to ::{address} -H 'Host: {address}' {url}")
    return len(pods)


def main():
    check_values()
    with Release("objects") as release:
        validate({"insecure": True, "node": {"replicas": 1}, "proxy": {"replicas": 0}, "monitoring": {"podMonitor": True}})
        for major in [3, 4]:
            with helm_version(major):
                check_limits()
        check_longest_names()
        specs = validate(EVERYTHING)
        assert specs["PrometheusRule"] == [yaml.safe_load((DEPLOY / "monitoring/alerts.yml").read_text())]
        tokens = [spec["podMetricsEndpoints"][0].get("authorization") for spec in specs["PodMonitor"]]
        assert tokens == [{"credentials": {"name": "scraper", "key": "token"}}, None]
        print("ok: all objects match their schemas")
        for spec in specs["Certificate"]:
            issue(spec)
        release.create(tls=release.values["tls"] | {"nodeSecret": "lockstep-a-tls", "proxySecret": "lockstep-proxy-tls"})
        assert [scrape(spec) for spec in specs["PodMonitor"]] == [3, 2]
        for service in ["lockstep-proxy", "lockstep-proxy-headless"]:
            run(f"curl -sSf --cacert certs/ca.crt https://{service}.objects.svc:7410/livez")
        print("ok: the Certificates' names and the PodMonitors' TLS settings work")
        check_short_names(release)
        check_commands_in_pod(release)


if __name__ == "__main__":
    main()
