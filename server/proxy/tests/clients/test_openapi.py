"""schemathesis against the OpenAPI document."""

import json
import re
import secrets
import subprocess

import lockstep_pb2 as pb
import pytest
import requests
import schemathesis
from hypothesis import HealthCheck, given, settings
from schemathesis.specs.openapi import checks

CHECKS = [
    schemathesis.checks.not_a_server_error,
    checks.status_code_conformance,
    checks.content_type_conformance,
    checks.response_headers_conformance,
    checks.response_schema_conformance,
]
EXAMPLES = 20
UNARY_METHODS = {
    re.sub("(?<=.)([A-Z])", r"-\1", method.name).lower(): method
    for method in pb.DESCRIPTOR.services_by_name["LockService"].methods
    if not method.server_streaming
}


@pytest.fixture(scope="module")
def url(deployment):
    deployment.leaders()
    return f"https://{deployment.proxies[1]}"


@pytest.fixture(scope="module")
def http(deployment):
    with requests.Session() as http:
        http.trust_env, http.verify = False, str(deployment.ca)
        http.headers["Authorization"] = f"Bearer {deployment.token}"
        yield http


@pytest.fixture(scope="module")
def api(deployment, url, http):
    api = schemathesis.openapi.from_dict(http.get(f"{url}/openapi.json").json())
    api.config.update(base_url=url, tls_verify=str(deployment.ca))
    return api


def test_generated_requests(deployment, url, http, tmp_path):
    names = ",".join(check.__name__ for check in [*CHECKS, checks.negative_data_rejection])
    command = [
        "schemathesis",
        "run",
        f"{url}/openapi.json",
        f"--tls-verify={deployment.ca}",
        f"--checks={names}",
    ]
    command += [f"--header=Authorization: {http.headers['Authorization']}", f"--max-examples={EXAMPLES}"]
    subprocess.run([*command, "--phases=coverage,fuzzing", "--no-color"], cwd=tmp_path, check=True)


@pytest.mark.parametrize("method", UNARY_METHODS)
def test_generated_requests_for_live_locks(url, http, api, method):
    """Random names and secrets never reach a lock, so this replaces them with real ones."""
    statuses = set()

    def post(method, **body):
        response = http.post(f"{url}/v1/{method}", json=body)
        assert response.ok, response.text
        return response.json()

    def check(case):
        name, key = f"/ls/shop/{secrets.token_hex(8)}", secrets.token_hex()
        opened = post("open-session", namespace="shop", client_id="schemathesis")
        session = opened["session"]
        grant = post("acquire", session=session, name=name, request_id="1", mode="MODE_SHARED")["grant"]
        if method in ("renew-lease", "release-lease", "get-lock"):
            post("acquire-lease", name=name, key=key, ttl_ms=10_000, mode="MODE_SHARED")
        real = {"session": session, "name": name, "key": key, "token": grant["token"], "wait_ms": 0}
        real |= {"namespace": "shop", "path": "/ls/shop", "session_id": opened["session_id"]}
        # The first request is entirely valid, so that the schema of a success is always checked.
        if not statuses:
            case.body = {}
            real |= {
                "client_id": "a",
                "request_id": "2",
                "version": "1",
                "ttl_ms": 1000,
                "mode": "MODE_SHARED",
            }
        message = UNARY_METHODS[method].input_type
        call = case.body
        if "calls" in message.fields_by_name:
            message = message.fields_by_name["calls"].message_type
            call = next(iter(case.body.get("calls", [])), {})
            case.body["calls"] = [call]
        call |= {field: value for field, value in real.items() if field in message.fields_by_name}
        response = case.call_and_validate(session=http, headers=dict(http.headers), checks=CHECKS)
        statuses.add(response.status_code)

    options = settings(
        max_examples=EXAMPLES, deadline=None, database=None, suppress_health_check=list(HealthCheck)
    )
    options(given(api[f"/v1/{method}"]["POST"].as_strategy())(check))()
    assert 200 in statuses


def test_malformed_requests_get_a_typed_error_and_change_nothing(deployment, url, http, name):
    valid = {"name": name, "key": secrets.token_hex(), "ttl_ms": 60_000}
    text = json.dumps(valid)
    changes = [
        {"ttl_ms": -1},
        {"ttl_ms": 2**32},
        {"mode": 9},
        {"value": "!"},
        {"value": "A" * 2000},
        {"tll": 1},
    ]
    bodies = [json.dumps(valid | change) for change in changes]
    bodies += [text[:-1], text + "x", text + " " * 20_000, "[" * 10_000, text.encode("utf-16"), ""]
    for body in bodies:
        response = http.post(
            f"{url}/v1/acquire-lease", data=body, headers={"content-type": "application/json"}
        )
        assert response.status_code in (400, 413, 422), (body[:200], response.text)
        assert response.headers["content-type"] == "application/problem+json"
        assert response.json()["reason"] in ("INVALID", "LIMIT")
    assert deployment.admin.get(name).holders == []
    # The key has not ended either.
    assert http.post(f"{url}/v1/acquire-lease", json=valid).status_code == 200
