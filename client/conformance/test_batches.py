"""Concurrent acquires and releases share requests. See docs/design/http-clients.md."""

import contextlib
import itertools
import json
import re
import resource
import threading
import time
import zlib
from dataclasses import dataclass

import pytest

from balancers import PROGRAMS, Front
from cluster import wait_until
from driver import TIMEOUT, only
from network import Balancer, Response
from test_locks import LONG_TTL

batching = only("go", "node", "java")
# The calls of a burst. Which of them share a request depends on timing.
IDS = [f"c{i}" for i in range(40)]


@dataclass
class Request:
    method: str
    size: int
    # The calls of a batch, or the only call.
    calls: list
    response: Response | None = None

    @property
    def results(self):
        return json.loads(self.response.body)["results"]


class Recorder(Balancer):
    """Records the requests, and buffers each response. Its latency makes the calls of a burst overlap."""

    def __init__(self, cluster, **options):
        super().__init__(cluster, **options)
        self.log = []
        # By method, a function that replaces the response to each request.
        self.edits = {}

    def respond(self, verb, path, body, headers):
        content = json.loads(body or "{}")
        request = Request(path.removeprefix("/v1/"), len(body), content.get("calls", [content]))
        self.log.append(request)
        time.sleep(0.1)
        request.response = super().respond(verb, path, body, headers)
        return self.edits.get(request.method, lambda request: request.response)(request)

    def sent(self, method):
        return [request for request in self.log if request.method == method]

    def calls(self, method):
        return [call for request in self.sent(method) for call in request.calls]

    def batched(self, method):
        """Returns the calls that have been in a batch, of which there must be some."""
        return wait_until(lambda: self.calls(f"{method}-batch"), f"no {method} was sent in a batch")

    @contextlib.contextmanager
    def withholding(self, method):
        """Delays a method's responses until the end of a block."""
        is_over = threading.Event()
        self.edits[method] = lambda request: is_over.wait(60) and request.response
        try:
            yield
        finally:
            is_over.set()


@pytest.fixture(params=["direct", *PROGRAMS])
def path(request, cluster):
    """A `Recorder`, whose `front` is the address for a worker: its own, or that of HAProxy or nginx."""
    is_direct = request.param == "direct"
    with Recorder(cluster, has_tls=is_direct) as recorder:
        with (
            contextlib.nullcontext(recorder) if is_direct else Front(cluster, request.param, recorder.address) as front
        ):
            recorder.front = front.address
            yield recorder


@pytest.fixture
def worker(start, path, name):
    return connected(start(ttl=LONG_TTL, PROXY=path.front), name)


def connected(worker, name):
    worker.acquire("first", f"{name}/first")
    worker.release("first")
    return worker


def burst(worker, commands):
    worker.send("\n".join(commands))


def acquire_all(worker, name, wait="try", ids=IDS):
    burst(worker, (f"acquire {id} {name}/{id} exclusive {wait}" for id in ids))


def release_all(worker, ids=IDS):
    burst(worker, (f"release {id}" for id in ids))


def expect_all(worker, kind, ids=IDS):
    return {id: worker.expect(id, kind).text for id in ids}


def id_of(call):
    return call["name"].rpartition("/")[2]


def locks(cluster, name):
    """Returns the IDs whose locks are in use."""
    rows = map(json.loads, cluster.operate(f"list {name} --json").splitlines())
    return {id_of(row) for row in rows}


@batching
def test_lone_calls_are_not_batched_beside_a_long_poll(cluster, path, worker, name):
    cluster.block(name)
    worker.send(f"acquire waiter {name} exclusive forever")
    cluster.await_waiter(name)
    for id, wait in zip(IDS[:6], itertools.cycle(["try", "forever"])):
        worker.acquire(id, f"{name}/{id}", wait=wait)
        worker.release(id)
    assert not path.sent("acquire-batch") + path.sent("release-batch")


@batching
@pytest.mark.parametrize("padding", ["", "/".join(["x" * 60] * 7) + "/"], ids=["short", "long"])
def test_batch_is_bounded_and_ordered_and_has_one_session(cluster, path, worker, name, padding):
    prefixes = [name, name.replace("/job", "-2/job")]
    names = {f"c{i}": f"{prefixes[i % 4 // 3]}/{padding}c{i}" for i in range(200)}
    burst(worker, (f"acquire {id} {lock} exclusive forever" for id, lock in names.items()))
    expect_all(worker, "acquired", names)
    release_all(worker, names)
    expect_all(worker, "released", names)
    assert not locks(cluster, prefixes[0]) | locks(cluster, prefixes[1])
    for method in ("acquire", "release"):
        assert len(path.batched(method)) > len(names) / 2
        for batch in path.sent(f"{method}-batch"):
            assert batch.response.status == 200, batch.response
            assert 2 <= len(batch.calls) <= 64 and batch.size <= 16 * 1024
            assert len({(call["session"], call["name"].split("/")[2]) for call in batch.calls}) == 1
            ids = [int(call["request_id"]) for call in batch.calls]
            assert ids == sorted(set(ids))


@batching
def test_queued_call_delays_no_other_and_keeps_its_place(cluster, start, path, worker, name):
    free = IDS[::2]
    busy = [f"busy{i}" for i in range(10)]
    waiters = dict(zip(IDS[1::2], itertools.cycle(busy)))
    holder = start(ttl=LONG_TTL)
    acquire_all(holder, name, ids=busy)
    expect_all(holder, "acquired", busy)
    started = time.monotonic()
    burst(worker, (f"acquire {id} {name}/{waiters.get(id, id)} exclusive forever" for id in IDS))
    expect_all(worker, "acquired", free)
    # A long poll takes 10 s, and an attempt that times out is repeated.
    assert time.monotonic() - started < 8
    assert len([call for call in path.calls("acquire") + path.batched("acquire") if id_of(call) in free]) == len(free)

    for id in busy:
        cluster.await_waiters(f"{name}/{id}", 2)
    wait_until(lambda: all(batch.response for batch in path.sent("acquire-batch")), "a batch has no response")
    queued = [
        (call, result["reply"]["position"])
        for batch in path.sent("acquire-batch")
        for call, result in zip(batch.calls, batch.results, strict=True)
        if id_of(call) in busy
    ]
    assert queued, "no waiter was in a batch"
    assert len({call["name"] for call, _ in queued}) == len(queued), "two waiters for one lock were batched"
    request_ids = {int(call["request_id"]) for call, _ in queued}
    wait_until(
        lambda: request_ids <= {int(call["request_id"]) for call in path.calls("acquire")},
        "a waiter has not continued alone",
    )
    for call, position in queued:
        queue = [int(waiter["acquire_id"]) for waiter in cluster.waiters(call["name"])]
        assert queue.index(int(call["request_id"])) + 1 == position
    release_all(holder, busy)
    wait_until(lambda: any(worker.take_all(id) for id in waiters), "no waiter has got its lock")


@batching
def test_finished_acquire_keeps_no_later_one_out_of_batches(path, worker, name):
    for _ in range(2):
        path.log.clear()
        acquire_all(worker, name, "forever")
        expect_all(worker, "acquired")
        path.batched("acquire")
        release_all(worker)
        expect_all(worker, "released")


@batching
def test_shared_acquires_of_one_lock_are_batched_although_they_may_wait(cluster, path, worker, name):
    ids = [f"c{i}" for i in range(200)]
    burst(worker, (f"acquire {id} {name} shared forever" for id in ids))
    expect_all(worker, "acquired", ids)
    assert len(path.calls("acquire-batch")) > len(ids) / 2
    assert len(cluster.holders(name)) == len(ids)


def take_turns(worker, ids, timeout=TIMEOUT):
    """Releases each pending acquire once it is granted. `timeout` limits the time between two grants."""
    pending = set(ids)
    granted_at = time.monotonic()
    while pending:
        assert time.monotonic() - granted_at < timeout, f"the grants have stopped, with {len(pending)} acquires left"
        time.sleep(0.003)
        for id in list(pending):
            for event in worker.take_all(id):
                assert event.kind == "acquired", event
                worker.send(f"release {id}")
                pending.remove(id)
                granted_at = time.monotonic()
    expect_all(worker, "released", ids)


@batching
def test_more_waiters_than_descriptors_all_get_their_lock(cluster, start, name):
    ids = [f"c{i}" for i in range(300)]
    # Plaintext uses HTTP/1.1, so each waiter needs a connection.
    with cluster.development_server():
        worker = connected(start(ttl=LONG_TTL, servers=["dev-proxy"], TLS_CA=None, TOKEN_FILE=None), name)
        resource.prlimit(worker.process.pid, resource.RLIMIT_NOFILE, (128, 128))
        worker.acquire("holder", name)
        burst(worker, (f"acquire {id} {name} exclusive forever" for id in ids))
        # The waiters use up the descriptors meanwhile.
        time.sleep(2)
        worker.release("holder")
        # After 10 s, the long polls end and give up their connections, which could hide a stall.
        take_turns(worker, ids, timeout=8)


@dataclass
class Tenant:
    token_file: str
    namespaces: list


@pytest.fixture
def tenant(cluster, name):
    """A principal with three namespaces in one cell. It and each of them may make 100 writes per second."""
    prefix = name.split("/")[2]
    candidates = (f"{prefix}-{i}" for i in range(100))
    namespaces = list(itertools.islice((it for it in candidates if zlib.crc32(it.encode()) % 2 == 0), 3))
    token_file = f"{prefix}.token"
    digest = cluster.run(f"token create {token_file}")
    lines = [f'principals."token:{prefix}".tokens = ["{digest}"]']
    lines += (f'namespaces."{it}" = {{ lock = ["token:{prefix}"], max_writes_per_second = 100 }}' for it in namespaces)
    with cluster.amended_policy("\n".join(lines)):
        yield Tenant(token_file, namespaces)


def paced_rounds():
    """Yields at most four rounds per second. With 20 acquires per round, a namespace uses 80% of its rate."""
    for round in range(20):
        ends_at = time.monotonic() + 0.25
        yield round
        time.sleep(max(0, ends_at - time.monotonic()))


def expect_no_refusal(worker):
    assert "max_writes_per_second" not in worker.log.read_text(), "a quota has refused a call"


@batching
def test_waiters_of_one_client_stay_within_the_rate_of_their_principal(start, tenant):
    worker = start(ttl=LONG_TTL, TOKEN_FILE=tenant.token_file)
    for round in paced_rounds():
        calls = {f"{it}-{round}-{i}": f"/ls/{it}/{i % 2}" for it in tenant.namespaces for i in range(20)}
        burst(worker, (f"acquire {id} {lock} exclusive forever" for id, lock in calls.items()))
        take_turns(worker, calls)
        expect_no_refusal(worker)


@batching
# The recorder delays each request by 0.1 s, so the shorter pause grants a lock before its waiter's repeat arrives.
@pytest.mark.parametrize("pause", [0.15, 0.05], ids=["queued", "granted"])
def test_waiters_of_several_clients_stay_within_the_rate_of_their_principal(cluster, start, tenant, pause):
    with Recorder(cluster, has_tls=True) as recorder:
        workers = [start(ttl=LONG_TTL, TOKEN_FILE=tenant.token_file, PROXY=recorder.address) for _ in range(2)]
        held = []
        for round in paced_rounds():
            holder = workers[round % 2]
            waiter = workers[1 - round % 2]
            calls = {f"{it}-{round}-{i}": f"/ls/{it}/{i}" for it in tenant.namespaces for i in range(20)}
            burst(waiter, (f"acquire {id} {lock} exclusive forever" for id, lock in calls.items()))
            time.sleep(pause)
            for id in held:
                holder.send(f"release {id}")
            expect_all(holder, "released", held)
            expect_all(waiter, "acquired", calls)
            expect_no_refusal(waiter)
            held = list(calls)
        recorder.batched("acquire")


@batching
def test_each_call_has_its_own_outcome_and_limits(cluster, path, worker, name):
    cluster.block(name)
    namespace = f'namespaces."{name.split("/")[2]}"'
    # Each ID gets a free lock, a busy one, or a hold that the policy forbids.
    cases = itertools.cycle(
        [
            ("{name}/{id} exclusive try", "acquired"),
            ("{name} exclusive try", "busy"),
            ("{name}/{id} exclusive try min-hold:60000", "error"),
        ]
    )
    expected = dict(zip(IDS, cases, strict=False))
    with cluster.amended_policy(f'{namespace} = {{ lock = ["token:app"], max_lease = "30s" }}'):
        burst(worker, (f"acquire {id} {words.format(name=name, id=id)}" for id, (words, _) in expected.items()))
        for id, (_, kind) in expected.items():
            worker.expect(id, kind)
    path.batched("acquire")
    assert len(path.calls("acquire") + path.calls("acquire-batch")) == len(IDS) + 1, "a call was repeated"

    held = IDS[::3]
    revoked = held[::2]
    for id in revoked:
        cluster.operate(f"revoke {name}/{id} {worker.fence(id)} --force")
    release_all(worker, held)
    for id in held:
        worker.expect(id, "error" if id in revoked else "released")


@batching
def test_quota_applies_to_each_call(cluster, path, worker, name):
    namespace = f'namespaces."{name.split("/")[2]}"'
    with cluster.amended_policy(f'{namespace} = {{ lock = ["token:app"], max_locks = 20 }}'):
        acquire_all(worker, name)
        events = [worker.expect(id, "acquired", "error") for id in IDS]
    path.batched("acquire")
    refusals = [event.text for event in events if event.kind == "error"]
    assert len(IDS) - 20 <= len(refusals) < len(IDS)
    assert all("max_locks = 20" in text for text in refusals)
    assert len(locks(cluster, name)) == len(IDS) - len(refusals)


@batching
def test_each_call_has_its_own_deadline_and_cancellation(cluster, path, worker, name):
    timed, cancelled, kept = IDS[::3], IDS[1::3], IDS[2::3]
    with path.withholding("acquire-batch"), path.withholding("acquire"):
        burst(worker, (f"acquire {id} {name}/{id} exclusive {1000 if id in timed else 'forever'}" for id in IDS))
        path.batched("acquire")
        burst(worker, (f"cancel {id}" for id in cancelled))
        expect_all(worker, "cancelled", cancelled)
        for id in timed:
            worker.expect(id, "error", "busy")
    assert {id_of(call) for call in path.batched("acquire")} - set(kept)
    expect_all(worker, "acquired", kept)
    wait_until(lambda: locks(cluster, name) == set(kept), "an abandoned acquire has left a hold")


@batching
def test_release_does_not_wait_behind_acquires(cluster, path, worker, name):
    held = [f"held{i}" for i in range(20)]
    acquire_all(worker, name, ids=held)
    expect_all(worker, "acquired", held)
    path.log.clear()
    with path.withholding("acquire-batch"), path.withholding("acquire"):
        acquire_all(worker, name, "forever", [f"c{i}" for i in range(200)])
        path.batched("acquire")
        release_all(worker, held)
        expect_all(worker, "released", held)
        assert not locks(cluster, name) & set(held)


def without_last_result(request):
    return Response(200, json.dumps({"results": request.results[:-1]}).encode(), "application/json")


@batching
@pytest.mark.parametrize("method", ["acquire", "release"])
@pytest.mark.parametrize(
    "edit", [lambda _: Response(None), lambda _: Response(404), without_last_result], ids=["closed", "404", "short"]
)
def test_call_without_a_result_is_repeated_alone_with_its_id(cluster, path, worker, name, method, edit):
    # The proxy executes every batch.
    path.edits[f"{method}-batch"] = edit
    acquire_all(worker, name)
    fences = expect_all(worker, "acquired")
    assert len(set(fences.values())) == len(IDS)
    # A repeated release finds its hold ended, which is no loss.
    release_all(worker)
    expect_all(worker, "released")
    # A release that takes more than 2 s returns, and continues in the background.
    wait_until(lambda: not locks(cluster, name), "a hold remains")
    batched = [call["request_id"] for call in path.batched(method)]
    wait_until(lambda: set(batched) <= {call["request_id"] for call in path.calls(method)}, "a call is not repeated")
    # A balancer may itself repeat a request whose connection has closed.
    batches = {tuple(call["request_id"] for call in batch.calls) for batch in path.sent(f"{method}-batch")}
    assert sum(map(len, batches)) == len(set(batched)), "a call was in two batches"


@batching
@pytest.mark.parametrize(("method", "ids"), [("release", IDS[:1]), ("release-batch", IDS)], ids=["alone", "batch"])
def test_release_whose_response_is_lost_once_is_no_loss(cluster, path, worker, name, method, ids):
    acquire_all(worker, name, ids=ids)
    expect_all(worker, "acquired", ids)
    # HAProxy reports this as REFUSED_STREAM, which HTTP/2 reserves for requests that were not processed.
    path.faults[method].append(Response(None, is_forwarded=True))
    release_all(worker, ids)
    expect_all(worker, "released", ids)
    wait_until(lambda: not locks(cluster, name), "a hold remains")
    assert not path.faults[method]


@batching
def test_refused_call_continues_alone(cluster, path, worker, name):
    worker.acquire("kept", name)
    with cluster.moving(name):
        # A wait would be queued during the move, but a try is refused.
        acquire_all(worker, name)
        path.batched("acquire")
        batch = path.sent("acquire-batch")[0]
        wait_until(lambda: batch.response, "the batch has no response")
        assert {result["error"]["reason"] for result in batch.results} == {"MOVING"}
        repeats = {call["request_id"] for call in batch.calls}
        wait_until(lambda: repeats <= {call["request_id"] for call in path.calls("acquire")}, "a call is not repeated")
        worker.release("kept")
    expect_all(worker, "acquired")


@batching
def test_leases_and_cancels_are_not_batched(cluster, path, worker, name):
    burst(worker, (f"acquire {id} {name}/{id} lease:60000 try" for id in IDS))
    expect_all(worker, "acquired")
    release_all(worker)
    expect_all(worker, "released")
    cluster.block(name)
    burst(worker, (f"acquire waiter-{id} {name} exclusive forever" for id in IDS))
    cluster.await_waiters(name, len(IDS))
    burst(worker, (f"cancel waiter-{id}" for id in IDS))
    cluster.await_waiters(name, 0)
    for method in ("acquire-lease", "release-lease"):
        assert {id_of(call) for call in path.calls(method)} == set(IDS)
    assert len(path.sent("cancel")) >= len(IDS) and not path.sent("release-batch")


def churn(worker, name, rounds):
    for round in range(rounds):
        ids = [f"{id}-{round}" for id in IDS]
        acquire_all(worker, name, ids=ids)
        expect_all(worker, "acquired", ids)
        release_all(worker, ids)
        expect_all(worker, "released", ids)


@batching
@pytest.mark.parametrize("program", PROGRAMS)
def test_client_falls_back_if_a_balancer_refuses_batches(cluster, start, name, program):
    with Recorder(cluster) as recorder, Front(cluster, program, recorder.address, refuses="-batch") as front:
        worker = connected(start(ttl=LONG_TTL, PROXY=front.address), name)
        churn(worker, name, 10)
        # Without a pause, each of the 20 bursts would start with a batch.
        assert 0 < len(front.ports("acquire-batch") + front.ports("release-batch")) < 20
    assert not locks(cluster, name)
    assert not re.search(r"\b40[34]\b", worker.log.read_text()), "the refusal was logged as a failure"


@batching
@pytest.mark.parametrize("has_tried_a_batch", [False, True])
def test_releases_reveal_losses_if_batches_are_refused(cluster, path, worker, name, has_tried_a_batch):
    for method in ("acquire-batch", "release-batch"):
        path.faults[method] += [Response(403)] * 100
    revoked = [f"revoked{i}" for i in range(10)]
    fences = {id: worker.acquire(id, f"{name}/{id}") for id in revoked}
    if has_tried_a_batch:
        acquire_all(worker, name)
        expect_all(worker, "acquired")
        path.batched("acquire")
        # This outlasts the pause after the refusal.
        time.sleep(4)
    for id in revoked:
        cluster.operate(f"revoke {name}/{id} {fences[id]} --force")
    release_all(worker, revoked)
    expect_all(worker, "error", revoked)


@batching
def test_client_resumes_batches_once_they_are_no_longer_refused(cluster, path, worker, name):
    problem = {"title": "Not Found", "status": 404, "reason": "UNSUPPORTED", "detail": "unknown method"}
    refusal = Response(404, json.dumps(problem).encode(), "application/problem+json")
    path.faults["acquire-batch"] += [refusal] * 100
    churn(worker, name, 1)
    path.batched("acquire")
    path.faults.clear()
    rounds = itertools.count()

    def has_resumed():
        path.log.clear()
        round = next(rounds)
        ids = [f"{id}-again{round}" for id in IDS]
        acquire_all(worker, name, ids=ids)
        expect_all(worker, "acquired", ids)
        return path.sent("acquire-batch")

    wait_until(has_resumed, "the client sends no more batches")


# Java's connections carry one request at a time.
@only("go", "node")
@pytest.mark.parametrize("program", PROGRAMS)
def test_batch_of_acquires_avoids_the_connection_of_keep_alives(cluster, start, name, program):
    with Recorder(cluster) as recorder, Front(cluster, program, recorder.address) as front:
        worker = connected(start(PROXY=front.address), name)
        churn(worker, name, 2)
        keep_alives = wait_until(lambda: front.ports("keep-alive"), "no keep-alive was sent")
        assert front.ports("acquire-batch")
        assert not set(front.ports("acquire-batch")) & {*keep_alives, *front.ports("open-session")}
