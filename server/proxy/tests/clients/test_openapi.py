"""schemathesis against the OpenAPI document. Set LOCKSTEP_EXAMPLES_MAX for a longer run."""

import os
import secrets

import pytest
import requests
import schemathesis
from hypothesis import HealthCheck, settings
from schemathesis.specs.openapi import checks

CHECKS = [
    schemathesis.checks.not_a_server_error,
    checks.status_code_conformance,
    checks.content_type_conformance,
    checks.response_headers_conformance,
    checks.response_schema_conformance,
]
SETTINGS = settings(
    max_examples=int(os.environ.get("LOCKSTEP_EXAMPLES_MAX", 30)),
    deadline=None,
    database=None,
    suppress_health_check=list(HealthCheck),
)


@pytest.fixture(scope="module")
def http(deployment):
    deployment.leaders()
    with requests.Session() as http:
        http.trust_env, http.verify = False, str(deployment.ca)
        yield http


@pytest.fixture(scope="module")
def api(deployment, http):
    api = schemathesis.openapi.from_dict(http.get(f"https://{deployment.proxies[1]}/openapi.json").json())
    api.config.update(base_url=f"https://{deployment.proxies[1]}", tls_verify=str(deployment.ca))
    return api


@pytest.fixture(scope="module")
def authorization(deployment):
    return {"Authorization": f"Bearer {deployment.token}"}


@pytest.fixture(scope="module")
def post(deployment, http, authorization):
    def post(method, **body):
        response = http.post(f"https://{deployment.proxies[1]}/v1/{method}", json=body, headers=authorization)
        assert response.ok, response.text
        return response.json()

    return post


schema = schemathesis.pytest.from_fixture("api")


@schema.parametrize()
@SETTINGS
def test_generated_requests(case, http, authorization):
    case.call_and_validate(
        session=http, headers=authorization, checks=[*CHECKS, checks.negative_data_rejection]
    )


# A watch that succeeds never ends.
@schema.exclude(path="/v1/watch").parametrize()
@SETTINGS
def test_generated_requests_for_live_locks(case, http, authorization, post):
    """Random names and secrets never reach a cell, so this replaces them with real ones."""
    if not isinstance(case.body, dict):
        return
    name, key = f"/ls/shop/{secrets.token_hex(8)}", secrets.token_hex()
    session = post("open-session", namespace="shop", client_id="schemathesis", ttl_ms=10_000)["session"]
    grant = post("acquire", session=session, name=name, request_id="1", mode="MODE_SHARED")["grant"]
    if case.path in ("/v1/renew-lease", "/v1/release-lease", "/v1/get-lock"):
        post("acquire-lease", name=name, key=key, ttl_ms=10_000, mode="MODE_SHARED")
    real = {"session": session, "name": name, "key": key, "token": grant["token"], "wait_ms": 0}
    real |= {"namespace": "shop", "path": "/ls/shop"}
    case.body |= {field: value for field, value in real.items() if field in case.body}
    case.call_and_validate(session=http, headers=authorization, checks=CHECKS)
