"""Checks that clients can reach each proxy by name, and that a certificate without the headless name still works."""

import yaml
from cluster import get
from release import CHART, Release, pod_ids, proxy_urls
from shell import DEPLOY, run, wait
from test_objects import scrape

PROXIES = "-l app.kubernetes.io/component=proxy"
GET_LOCK = """curl -sS --max-time 20 --json '{"name": "/ls/shop/job"}' --output /dev/null --write-out '%{http_code}'"""
CREDENTIALS = "--cacert certs/ca.crt --cert certs/shop.crt --key certs/shop.key"
CURL_UNTRUSTED_CERTIFICATE = 60


def proxy_addresses():
    return {pod["status"]["podIP"] for pod in get(f"pods {PROXIES}")["items"]}


def resolve_headless(release):
    answer = run(f"getent hosts lockstep-proxy-headless.{release.namespace}.svc", None)
    return {line.split()[0] for line in answer.splitlines()}


def serves(url, options=""):
    return run(f"{GET_LOCK} {CREDENTIALS} {options} {url}/v1/get-lock", None) == "200"


def await_both_names(release):
    urls = proxy_urls()
    addresses = proxy_addresses()
    assert len(urls) == len(addresses) == 2, (urls, addresses)
    wait("the headless name resolves to each proxy", lambda: resolve_headless(release) == addresses)
    routes = ["", *(f"--connect-to ::{address}:" for address in addresses)]
    wait("each proxy serves both names", lambda: all(serves(url, route) for url in urls for route in routes))


def add_headless_name(release):
    service, headless = proxy_urls()
    wait("the first name works without the second in the certificate", lambda: serves(service))
    run(f"{GET_LOCK} {CREDENTIALS} {headless}/v1/get-lock", CURL_UNTRUSTED_CERTIFICATE)
    monitors = run(f"helm template lockstep {CHART} -f lockstep.yaml --set monitoring.podMonitor=true -s templates/monitoring.yaml")
    assert [scrape(it["spec"]) for it in yaml.safe_load_all(monitors)] == [3, 2]
    print("ok: monitoring works without the headless name in the certificate", flush=True)
    before = pod_ids(PROXIES)
    release.follow("lockstep cert proxy")
    await_both_names(release)
    assert pod_ids(PROXIES) == before


def freeze_proxy(release):
    frozen, healthy = (pod["status"] for pod in get(f"pods {PROXIES}")["items"])
    container = frozen["containerStatuses"][0]["containerID"].removeprefix("containerd://")
    run(f"ctr -n k8s.io tasks kill --signal SIGSTOP {container}")
    wait("the headless name omits a frozen proxy", lambda: resolve_headless(release) == {healthy["podIP"]})
    run(f"ctr -n k8s.io tasks kill --signal SIGCONT {container}")


def main():
    with Release("proxies") as release:
        run("openssl verify -CAfile certs/ca.crt -verify_hostname lockstep-proxy-headless.proxies.svc certs/proxy.crt")
        run(release.block("lockstep cert proxy").replace("{,-headless}", ""))
        release.create()
        release.follow("lockstep cert client shop")
        setting = ",".join(proxy_urls()).replace(".proxies.", ".locks.")
        assert f"`LOCKSTEP_PROXY={setting}`" in (DEPLOY / "../../docs/ops/kubernetes.md").read_text()
        add_headless_name(release)
        freeze_proxy(release)


if __name__ == "__main__":
    main()
