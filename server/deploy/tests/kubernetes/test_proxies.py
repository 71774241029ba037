"""Checks that clients can reach each proxy by name, and that the proxies load a reissued certificate."""

from cluster import get
from release import Release, pod_ids, proxy_urls
from shell import DEPLOY, run, wait

PROXIES = "-l app.kubernetes.io/component=proxy"
GET_LOCK = """curl -sS --max-time 20 --json '{"name": "/ls/shop/job"}' --output /dev/null --write-out '%{http_code}'"""
CREDENTIALS = "--cacert certs/ca.crt --cert certs/shop.crt --key certs/shop.key"
CURL_UNTRUSTED_CERTIFICATE = 60
BALANCER = "balancer.test"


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


def reissue_certificate(release):
    url = f"https://{BALANCER}:7410"
    routes = [f"--connect-to ::{address}:" for address in proxy_addresses()]
    run(f"{GET_LOCK} {CREDENTIALS} {routes[0]} {url}/v1/get-lock", CURL_UNTRUSTED_CERTIFICATE)
    before = pod_ids(PROXIES)
    run(release.block("lockstep cert proxy").replace('--host "', f'--host "{BALANCER},'))
    wait("each proxy serves the added name", lambda: all(serves(url, route) for route in routes))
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
        release.create()
        release.follow("lockstep cert client shop")
        setting = ",".join(proxy_urls()).replace(".proxies.", ".locks.")
        assert f"`LOCKSTEP_PROXY={setting}`" in (DEPLOY / "../../docs/ops/kubernetes.md").read_text()
        await_both_names(release)
        reissue_certificate(release)
        freeze_proxy(release)


if __name__ == "__main__":
    main()
