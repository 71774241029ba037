"""One lock passes between curl, grpcurl and a native client."""

import json
import secrets
import subprocess

import lockstep


def test_every_client_takes_the_same_lock_in_turn(deployment, name):
    authorization = ["-H", f"authorization: Bearer {deployment.token}"]

    def curl(method, **body):
        url = f"https://{deployment.proxies[1]}/v1/{method}"
        command = ["curl", "-sS", "--fail-with-body", "--cacert", deployment.ca, *authorization, url]
        return json.loads(subprocess.check_output([*command, "--json", json.dumps(body)]))

    def grpcurl(method, **body):
        # No proto file, so this also needs reflection.
        command = ["grpcurl", "-cacert", deployment.ca, *authorization, "-d", json.dumps(body)]
        method = f"lockstep.v1.LockService/{method}"
        return json.loads(subprocess.check_output([*command, deployment.proxies[2], method]))

    tokens, key = [], secrets.token_hex()
    tokens.append(int(curl("acquire-lease", name=name, key=key, ttl_ms=60_000)["grant"]["token"]))
    session = grpcurl("OpenSession", namespace="shop", client_id="grpcurl", ttl_ms=60_000)["session"]
    assert grpcurl("Acquire", session=session, name=name, request_id=1)["outcome"] == "OUTCOME_TIMED_OUT"
    assert curl("release-lease", name=name, key=key)["released"]

    tokens.append(int(grpcurl("Acquire", session=session, name=name, request_id=2)["grant"]["token"]))
    tls = lockstep.Tls(deployment.ca)
    with lockstep.Client(deployment.endpoints, tls=tls, token=deployment.token) as client:
        assert client.lock(name).try_acquire() is None
        assert grpcurl("Release", session=session, name=name, token=tokens[-1])["released"]
        with client.lock(name, timeout=0) as hold:
            tokens.append(hold.token)
    assert tokens == sorted(set(tokens)) and len(tokens) == 3
