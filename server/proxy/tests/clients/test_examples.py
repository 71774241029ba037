"""The Go and Node.js examples, and one lock passing between all kinds of client."""

import contextlib
import json
import os
import secrets
import signal
import subprocess
import time

import pytest
from deployment import wait_until

import lockstep

EXAMPLES = os.environ["LOCKSTEP_EXAMPLES"]
COMMANDS = {"go": [f"{EXAMPLES}/lock"], "node": ["node", f"{EXAMPLES}/docs/examples/node/lock.js"]}
TTL = 6

each_language = pytest.mark.parametrize("language", COMMANDS)


@pytest.fixture
def run(deployment, name):
    def start(language, seconds, proxy=deployment.balancer, **credentials):
        variables = {
            "PROXY": proxy,
            "TLS_CA": deployment.ca,
            **(credentials or {"TOKEN_FILE": deployment.token_file}),
        }
        environment = {
            "PATH": os.environ["PATH"],
            **{f"LOCKSTEP_{key}": value for key, value in variables.items()},
        }
        command, pipe = [*COMMANDS[language], name, str(seconds)], subprocess.PIPE
        process = stack.enter_context(
            subprocess.Popen(command, env=environment, stdout=pipe, stderr=pipe, text=True)
        )
        stack.callback(process.kill)
        return process

    with contextlib.ExitStack() as stack:
        yield start


def read_fence(process):
    line = process.stdout.readline()
    assert line.startswith("writing with fence "), process.stderr.read()
    return int(line.split()[-1])


def assert_fails(process, message, timeout=20):
    output, errors = process.communicate(timeout=timeout)
    assert process.returncode == 1 and message in errors, errors
    return output


@contextlib.contextmanager
def paused(process):
    process.send_signal(signal.SIGSTOP)
    try:
        os.waitpid(process.pid, os.WUNTRACED)
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def test_examples_wait_beyond_a_long_poll_and_hold_beyond_the_ttl(deployment, run, name):
    processes = []
    with deployment.admin.lock(name):
        for language in COMMANDS:
            processes.append(run(language, TTL + 1))
            wait_until(lambda: deployment.admin.get(name).waiter_count == len(processes))
        time.sleep(11)
    first, second = map(read_fence, processes)
    assert first < second and [process.wait(30) for process in processes] == [0, 0]
    assert deployment.admin.get(name).holders == []


@each_language
def test_client_certificate(deployment, run, language):
    certs = deployment.directory / "certs"
    process = run(language, 0, deployment.proxies[1], TLS_CERT=certs / "shop.crt", TLS_KEY=certs / "shop.key")
    assert read_fence(process) and process.wait(20) == 0


@each_language
def test_missing_credentials_are_not_retried(run, language):
    process = run(language, 0, TOKEN_FILE="")
    output, errors = process.communicate(timeout=20)
    assert output == "" and "unauthenticated" in errors.lower(), errors


@each_language
def test_cancellation_leaves_the_queue_and_releases_the_lock(deployment, run, name, language):
    holder = run(language, 60)
    read_fence(holder)
    waiter = run(language, 60)
    wait_until(lambda: deployment.admin.get(name).waiters)
    waiter.send_signal(signal.SIGINT)
    assert assert_fails(waiter, "cancel") == "" and deployment.admin.get(name).waiters == []
    holder.send_signal(signal.SIGTERM)
    assert_fails(holder, "cancel")
    assert deployment.admin.get(name).holders == []


@each_language
def test_revoke_stops_the_work(deployment, run, name, language):
    process = run(language, 60)
    read_fence(process)
    (holder,) = deployment.admin.get(name).holders
    assert deployment.admin.revoke(name, holder.token, holder.session, force=True)
    assert_fails(process, "lock lost")


@each_language
def test_work_stops_before_the_next_grant_when_the_proxy_hangs(deployment, run, name, language):
    process = run(language, 60, deployment.proxies[1])
    read_fence(process)
    os.set_blocking(process.stdout.fileno(), False)
    with paused(deployment.processes["proxy1"]), deployment.admin.lock(name, timeout=30):
        process.stdout.buffer.read()
        assert assert_fails(process, "lock lost") == ""


@each_language
def test_paused_holder_does_not_resume_its_work(deployment, run, name, language):
    process = run(language, 60)
    read_fence(process)
    # Pause it between two writes. Only the fence can stop a write that has already passed its check.
    time.sleep(0.03)
    os.set_blocking(process.stdout.fileno(), False)
    with paused(process):
        deployment.admin.lock(name, timeout=30).acquire().release()
        process.stdout.buffer.read()
    assert assert_fails(process, "lock lost") == ""


def test_every_client_takes_the_same_lock_in_turn(deployment, run, name):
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
            processes = []
            for language in COMMANDS:
                processes.append(run(language, 0))
                wait_until(lambda: client.get(name).waiter_count == len(processes))
    tokens.extend(map(read_fence, processes))
    assert tokens == sorted(set(tokens)) and len(tokens) == 5
