"""Revokes access, and then follows the procedures that could restore it: rollbacks, a reissued certificate and an uninstall."""

import json
import time

from cluster import get
from release import Release, pod_ids
from shell import documented, run

PODS = "-l 'app.kubernetes.io/component in (node, proxy)'"


def refresh():
    """A change to a pod makes the kubelet update its files at once."""
    run(f"kubectl annotate pod {PODS} --overwrite refreshed={time.time()}")
    time.sleep(8)


def try_lock(release, client, ca="certs/ca.crt"):
    tls = f"--tls-ca {ca} --tls-cert {client}.crt --tls-key {client}.key"
    return run(f"lockstep lock /ls/shop/job --endpoints {release.endpoint} --timeout 20s {tls} -- echo granted", None)


def expect_denied(release, claim):
    refresh()
    output = try_lock(release, "certs/shop")
    assert "it is on the deny-list" in output, output
    assert try_lock(release, "certs/ops").endswith("granted\n")
    print(f"ok: {claim}", flush=True)


def deny_across_rollbacks(release):
    release.follow("lockstep cert client shop")
    assert try_lock(release, "certs/shop").endswith("granted\n")
    release.helm()
    release.follow("entry=", CERT="certs/shop.crt")
    expect_denied(release, "a certificate is denied")
    release.follow("helm rollback")
    expect_denied(release, "a rollback keeps the deny-list")

    deployed = json.loads(run("helm status lockstep -o json"))["version"]
    volume = get("pvc lockstep-backups")["spec"]["volumeName"]
    path = get(f"pv {volume}")["spec"]["local"]["path"]
    run(f"mv {path} {path}.lost")
    assert "waiting for the check" in release.helm(1)
    expect_denied(release, "a failed check keeps the deny-list")
    run(f"mv {path}.lost {path}")
    assert "another operation" in release.helm(1)
    release.follow("kubectl delete job", REVISION=deployed)
    release.helm()
    print("ok: a rollback that has failed can be repeated", flush=True)


def deny_shared_keys(release):
    before = get("configmap lockstep-denied")["data"]
    for role in ["node", "proxy"]:
        assert f"CN={role}" in release.follow("entry=", 1, CERT=f"certs/{role}.crt")
        run(f"cp certs/{role}.crt stolen-{role}.crt")
    release.follow("entry=", 70, CERT="missing.crt")
    assert get("configmap lockstep-denied")["data"] == before
    for role in ["node", "proxy"]:
        release.follow(f"lockstep cert {role}")
    refresh()
    for role in ["node", "proxy"]:
        release.follow("entry=", CERT=f"stolen-{role}.crt")
    assert get("configmap lockstep-denied")["data"]["denied"].count("spki-sha256:") == 3
    expect_denied(release, "the pods' own keys are denied only once they are replaced")


def deny_own_key_by_hand(release):
    def set_list(text):
        run("kubectl patch configmap lockstep-denied --patch-file /dev/stdin", input=json.dumps({"data": {"denied": text}}))
        refresh()

    pods = pod_ids()
    before = get("configmap lockstep-denied")["data"]["denied"]
    set_list(run("lockstep cert show --fingerprint certs/node.crt"))
    assert not try_lock(release, "certs/ops").endswith("granted\n")
    set_list(before)
    release.verify("the nodes recover once their key is removed from the deny-list")
    assert pod_ids() == pods


def install_secrets(ca, directory):
    for role in ["node", "proxy"]:
        files = f"ca.crt={ca},tls.crt={directory}/{role}.crt,tls.key={directory}/{role}.key"
        run(f"kubectl create secret generic lockstep-{role} --from-file={files} --dry-run=client -o yaml | kubectl replace -f -")
    refresh()


def reissue_after_rotating_the_ca(release):
    run("cp -r certs retired")
    issue = release.block("lockstep cert ca").split("for role")[0]
    run('lockstep() { command lockstep "$@" --dir certs2; }\n' + issue)
    run("cat certs/ca.crt certs2/ca.crt > both.crt")
    install_secrets("both.crt", "certs")
    install_secrets("both.crt", "certs2")
    install_secrets("certs2/ca.crt", "certs2")
    run("cp -r certs2 current")
    run(documented("tls.md", "[ -e certs2"))
    for role in ["node", "proxy"]:
        release.follow(f"lockstep cert {role}")
    refresh()
    output = try_lock(release, "retired/ops", "both.crt")
    assert "rejected the local certificate" in output, output
    assert try_lock(release, "current/ops", "current/ca.crt").endswith("granted\n")
    print("ok: reissuing the pods' certificates does not bring back the previous CA", flush=True)


def uninstall(release):
    run("helm uninstall lockstep")
    assert get("networkpolicies")["items"], "the nodes run without their network policy"
    release.follow("helm uninstall")
    assert not get("networkpolicies")["items"]
    assert "CN=shop" in get("configmap lockstep-denied")["data"]["denied"]
    print("ok: the network policy lasts as long as the nodes, and the deny-list outlasts them", flush=True)

    before = get("configmap lockstep-denied")["data"]
    run("kubectl delete configmap lockstep-denied")
    release.follow("touch denied")
    assert get("configmap lockstep-denied")["data"] == before
    print("ok: an installation after the loss of the namespace has the same deny-list", flush=True)


def main():
    with Release("access") as release:
        release.create(networkPolicy={"enabled": True}, roll={"timeoutSeconds": 45})
        deny_across_rollbacks(release)
        deny_shared_keys(release)
        deny_own_key_by_hand(release)
        reissue_after_rotating_the_ca(release)
        uninstall(release)


if __name__ == "__main__":
    main()
