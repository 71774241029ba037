"""grpcio clients behind a load balancer that sends each call to the next proxy."""

import itertools
import os
import queue
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor

import grpc
import lockstep_pb2 as pb
from deployment import IDS, wait_until

# HAProxy resets the streams of a dead proxy, which grpcio reports as CANCELLED or INTERNAL.
RETRIED = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "INTERNAL")
TTL_MS = 10_000


def call(method, request, timeout=3):
    """Repeats a request until it gets an answer. Returns the reply, and when the last attempt was sent."""
    deadline = time.monotonic() + 60
    while True:
        sent = time.monotonic()
        try:
            return method(request, timeout=timeout), sent
        except grpc.RpcError as error:
            if error.code().name not in RETRIED or sent > deadline:
                raise
        time.sleep(0.05)


class Session:
    def __init__(self, stub, client_id, ttl_ms=TTL_MS):
        opened, _ = call(
            stub.OpenSession, pb.OpenSessionRequest(namespace="shop", client_id=client_id, ttl_ms=ttl_ms)
        )
        self.stub, self.handle, self.id = stub, opened.session, opened.session_id
        self._request_ids = itertools.count(1)

    def keep_alive(self):
        reply, _ = call(self.stub.KeepAlive, pb.KeepAliveRequest(session=self.handle))
        assert reply.change_counter == 0, "a hold ended involuntarily"

    def acquire(self, name):
        request = pb.AcquireRequest(
            session=self.handle, name=name, request_id=next(self._request_ids), wait_ms=240_000
        )
        while (reply := call(self.stub.Acquire, request, timeout=15)[0]).outcome == pb.OUTCOME_QUEUED:
            pass
        assert reply.outcome == pb.OUTCOME_GRANTED
        return reply.grant.token

    def release(self, name, token):
        call(self.stub.Release, pb.ReleaseRequest(session=self.handle, name=name, token=token))


def test_killing_proxies_and_leaders_loses_no_lock_session_or_position(deployment, name):
    busy, queued = f"{name}/busy", f"{name}/queued"
    stop_work, stop_keep_alives = threading.Event(), threading.Event()
    critical_section, tokens, served, futures = threading.Lock(), [], [], []

    def keep_alive(session):
        while not stop_keep_alives.wait(1):
            session.keep_alive()

    def contend(session):
        while not stop_work.is_set():
            token = session.acquire(busy)
            assert critical_section.acquire(blocking=False), "double grant"
            tokens.append(token)
            time.sleep(0.005)
            critical_section.release()
            session.release(busy, token)

    def wait_in_queue(session):
        token = session.acquire(queued)
        served.append(session.id)
        session.release(queued, token)

    def open_session(client_id):
        session = Session(stub, client_id)
        futures.append(pool.submit(keep_alive, session))
        return session

    def assert_progress():
        def has_progressed():
            for future in futures:
                if future.done():
                    future.result()
            return len(tokens) > goal

        goal = len(tokens) + 20
        wait_until(has_progressed, timeout=60)
        lock = deployment.admin.get(queued)
        assert [(holder.session, holder.token) for holder in lock.holders] == [(first.id, first_token)]
        assert [waiter.session for waiter in lock.waiters] == order and served == []

    # The channel closes first, which ends all threads after a failure.
    with ThreadPoolExecutor(32) as pool, deployment.stub() as stub:
        first, order = open_session("first"), []
        first_token = first.acquire(queued)
        for index in range(5):
            session = open_session(f"waiter {index}")
            order.append(session.id)
            futures.append(pool.submit(wait_in_queue, session))
            wait_until(lambda: deployment.admin.get(queued).waiter_count == len(order))
        contenders = [pool.submit(contend, open_session(f"contender {index}")) for index in range(5)]
        futures.extend(contenders)
        assert_progress()
        started = time.monotonic()

        for step in range(6):
            # Kill one, two or all three proxies, and the leader of the locks' cell.
            proxies = [IDS[(step + offset) % 3] for offset in range(step % 3 + 1)]
            leaders = deployment.leaders()
            leader = leaders[zlib.crc32(b"shop") % len(leaders)]
            for proxy in proxies:
                deployment.kill(f"proxy{proxy}")
            deployment.kill(f"node{leader}")
            if len(proxies) < 3:
                assert_progress()
            for proxy in proxies:
                deployment.start_proxy(proxy)
            assert_progress()
            deployment.start_node(leader)

        deployment.processes["proxy1"].terminate()
        assert deployment.processes["proxy1"].wait(30) == 0
        assert_progress()
        deployment.start_proxy(1)
        # Outlast any session that was not renewed.
        time.sleep(max(0, started + 2.5 * TTL_MS / 1000 - time.monotonic()))
        assert_progress()

        stop_work.set()
        first.release(queued, first_token)
        wait_until(lambda: len(served) == len(order) and all(future.done() for future in contenders))
        stop_keep_alives.set()
        for future in futures:
            future.result(30)
    assert served == order and tokens == sorted(set(tokens))
    log = (deployment.directory / "haproxy.log").read_text()
    for proxy, method in itertools.product(IDS, ("Acquire", "Release", "KeepAlive")):
        assert f"edge{proxy} 200 /lockstep.v1.LockService/{method} " in log


def test_silent_caller_expires_on_time_with_its_stream_open(deployment, name):
    ttl, requests = 3, queue.SimpleQueue()
    expiry_margin = ttl / 10
    # A busy machine may delay the expiry, but nothing may make it early.
    lateness = 0.5 if os.environ.get("LOCKSTEP_CHECK_LATENCY") else 2
    deployment.leaders()
    with deployment.stub() as stub:
        session = Session(stub, "silent", ttl * 1000)
        replies = stub.KeepAliveStream(iter(requests.get, None), timeout=60)
        try:
            token = session.acquire(name)
            for sequence in range(1, 9):
                time.sleep(0.5)
                sent = time.monotonic()
                requests.put(pb.KeepAliveStreamRequest(session=session.handle, sequence=sequence))
                reply = next(replies)
                assert reply.sequence == sequence and 0 < reply.valid_ms <= ttl * 1000
            acknowledged = time.monotonic()

            with deployment.admin.lock(name, timeout=30) as hold:
                granted = time.monotonic()
                assert hold.token > token
            deadline = sent + (reply.waited_ms + reply.valid_ms) / 1000
            assert deadline < granted < acknowledged + ttl + expiry_margin + lateness

            requests.put(pb.KeepAliveStreamRequest(session=session.handle, sequence=99))
            reply = next(replies)
            assert (reply.sequence, reply.valid_ms, reply.error.reason) == (99, 0, "SESSION_EXPIRED")
        finally:
            requests.put(None)
