import ctypes
import secrets
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

import lockstep
from conftest import BINARY, NAME
from lockstep import Client, Ended, Held, Hold, InvalidRequestError, LockBusyError, LockLostError
from lockstep.testing import Server


@pytest.fixture
def client(lockstep_client: Client) -> Client:
    return lockstep_client


def test_block_holds_the_lock_and_fences_increase(client: Client) -> None:
    lock = client.lock(NAME, value="a:80")
    with lock as hold:
        first = hold.fence
        (holder,) = client.get(NAME).holders
        assert (holder.client_id, holder.fence, holder.value) == (client.id, first, b"a:80")
        assert holder.since and abs(datetime.now(UTC) - holder.since) < timedelta(minutes=1)
        assert client.check(NAME, hold.token, hold.session)
        assert [(lock.name, lock.mode) for lock in client.list_locks("/ls/test/")] == [(NAME, "exclusive")]
        assert lock.try_acquire() is None
        with pytest.raises(LockBusyError, match=f"held by {client.id}"):
            client.lock(NAME, timeout=timedelta(milliseconds=500)).acquire()
    assert not hold.held and not client.check(NAME, first) and client.get(NAME).mode is None
    with pytest.raises(LockLostError):
        _ = hold.fence
    with lock.acquire() as hold:
        assert hold.fence > first
        hold.release()


def test_threads_share_a_lock_object(client: Client) -> None:
    lock, fences = client.lock(NAME), []

    def work(_: int) -> None:
        with lock.acquire() as hold:
            fences.append(hold.fence)
            time.sleep(0.001)
            fences.append(hold.fence)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(100)))
    assert fences == sorted(fences) and len(set(fences)) == 100


def test_block_can_end_on_another_thread(client: Client) -> None:
    lock = client.lock(NAME)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.__enter__).result()
    lock.__exit__(None, None, None)
    assert client.get(NAME).holders == []


def test_unreferenced_hold_warns_and_stays_held(server: Server, client: Client) -> None:
    with pytest.warns(ResourceWarning, match=NAME):
        Client().lock(NAME).acquire()
    assert client.lock(NAME, timeout=0.3).try_acquire() is None
    with pytest.raises(LockBusyError):
        client.lock(NAME, timeout=0.3).acquire()


def test_shared_locks_and_semaphores(client: Client) -> None:
    with client.lock(NAME, shared=True) as first, client.lock(NAME, shared=True) as second:
        assert first.fence == second.fence and client.lock(NAME).try_acquire() is None
    semaphore = client.semaphore(NAME, 2)
    with semaphore as first:
        with semaphore.acquire() as second:
            assert (first.slot, second.slot, semaphore.try_acquire()) == (0, 1, None)
        assert first.held and not second.held


def test_several_locks_and_reentrancy(client: Client) -> None:
    with client.lock("/ls/b/x", "/ls/a/x", reentrant="job") as outer:
        assert outer.names == ("/ls/a/x", "/ls/b/x")
        with client.lock("/ls/a/x", reentrant="job") as inner:
            assert inner.fence == outer.fence_of("/ls/a/x")
        assert outer.held
        with pytest.raises(InvalidRequestError, match="fence_of"):
            _ = outer.fence


def test_hold_options(server: Server, client: Client) -> None:
    with client.lock("/ls/test/min", min_hold=60):
        pass
    assert client.lock("/ls/test/min").try_acquire() is None
    with pytest.raises(LockLostError), client.lock(NAME, max_hold=1, lock_delay=60) as hold:
        assert hold.wait_lost(10)
    assert 50 < server.wait_for(NAME, holders=0).delays[0].remaining < 62


def test_loss_is_raised_and_logged_but_hides_no_error(
    server: Server, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(LockLostError), client.lock(NAME) as hold:
        assert not hold.wait_lost(0.05) and not hold.wait_release_requested(0)
        server.revoke(NAME, force=False)
        assert hold.wait_release_requested(10) and hold.held
        # Unlike `server.revoke`, this does not wait for the notification.
        client.revoke(NAME, hold.token, hold.session, force=True)
    with pytest.raises(KeyError), client.lock(NAME) as hold:
        server.revoke(NAME)
        assert hold.wait_lost(10)
        raise KeyError
    assert f'lock lost lock="{NAME}"' in caplog.text


def test_outage_ends_a_hold_at_its_local_deadline(server: Server) -> None:
    with Client(ttl=2) as client:
        hold = client.lock(NAME).acquire()
        with server.outage():
            # A sleep shows that the check reads the clock, and needs no notification.
            time.sleep(2)
            with pytest.raises(LockLostError):
                _ = hold.fence
        assert not hold.held


@pytest.mark.parametrize("has_session", [False, True])
def test_timeout_bounds_a_try_during_an_outage(server: Server, client: Client, has_session: bool) -> None:
    if has_session:
        client.lock(NAME).acquire().release()
    started = time.monotonic()
    with server.outage(), pytest.raises((lockstep.UnavailableError, lockstep.OutcomeUnknownError)):
        client.lock(NAME, timeout=0.3).try_acquire()
    assert time.monotonic() - started < 3
    client.lock(NAME, timeout=5).acquire().release()


def test_unconfirmed_release_does_not_fail_the_block(server: Server, client: Client) -> None:
    lock = client.lock(NAME)
    lock.__enter__()
    with server.outage():
        lock.__exit__(None, None, None)
    server.wait_for(NAME, holders=0)


def test_keep_alives_continue_while_python_holds_the_gil(server: Server) -> None:
    with Client(ttl=2) as client, client.lock(NAME) as hold:
        # Unlike CDLL, PyDLL keeps the GIL during the call.
        assert ctypes.PyDLL(None).sleep(5) == 0
        assert client.check(NAME, hold.token)


def test_leader_campaigns_again_after_a_loss_or_a_release_request(server: Server, client: Client) -> None:
    fences: list[int] = []

    def work(hold: Hold) -> int:
        fences.append(hold.fence)
        if len(fences) < 4:
            server.revoke(NAME, force=len(fences) == 1)
            assert hold.wait_stop_requested(10)
        # The second term returns normally, although it was asked to release.
        return 0 if len(fences) == 2 else hold.fence

    assert client.lock(NAME).lead(work) == fences[3]
    assert fences == sorted(set(fences))


def test_leader_propagates_the_loss_of_another_lock(client: Client) -> None:
    other = client.lock("/ls/test/other").acquire()
    other.release()
    with pytest.raises(LockLostError, match="other"):
        client.lock(NAME).lead(lambda _: other.fence)


def test_blocking_leader_rejects_an_async_function(client: Client) -> None:
    async def work(_: Hold) -> None:
        pass

    with pytest.raises(TypeError, match="AsyncClient"):
        _ = client.lock(NAME).lead(work)


def test_lease_outlives_its_client(server: Server, client: Client) -> None:
    key = secrets.token_hex()
    with Client() as first:
        lease = first.lock(NAME).lease(30, owner="pipeline", key=key)
        assert first.lock(NAME).lease(30, owner="pipeline", key=key).fence == lease.fence
    assert lease.key == key and key not in repr(lease)
    assert [(holder.client_id, holder.is_lease) for holder in client.get(NAME).holders] == [
        ("pipeline", True)
    ]
    with client.renew_lease(NAME, key, 60) as renewed:
        renewed.renew(timedelta(minutes=2))
        assert renewed.fence == lease.fence and 60 < renewed.remaining <= 120
    with pytest.raises(LockLostError):
        client.release_lease(NAME, key)

    lease = client.lock(NAME).lease(30)
    server.revoke(NAME)
    with pytest.raises(LockLostError):
        lease.renew(30)
    assert not lease.held


def test_watch_delivers_state_then_changes(client: Client) -> None:
    hold = client.lock(NAME).acquire()
    with client.watch("/ls/test", prefix=True) as watch, client.observe(NAME) as observer:
        initial, leader = next(watch), next(observer)
        assert initial.is_initial_state and initial.changes == [leader]
        with pytest.raises(TimeoutError):
            watch.next(timeout=0.05)
        hold.set_value(b"\xff")
        match next(watch).changes:
            case [Held(value=b"\xff") as held]:
                assert next(observer) == held
            case other:
                pytest.fail(str(other))
        hold.release()
        ended = Ended(name=NAME, hold_id=held.hold_id, token=held.token, reason="released", delay=0)
        assert next(watch).changes == [ended] and next(observer) is None


def test_locks_and_watches_follow_a_namespace_move() -> None:
    with Server(cells=2) as server, Client(server.endpoints) as client, client.observe(NAME) as observer:
        fences = []
        for cell in "010":
            move = [BINARY, "namespace", "move", "test", "--to-cell", cell, "--endpoints", server.endpoints]
            subprocess.run(move, check=True)
            with client.lock(NAME) as hold:
                fences.append(hold.fence)
                assert any(leader and leader.token == hold.token for leader in observer)
        assert fences == sorted(set(fences))


def test_closing_ends_watches_and_waits(server: Server, client: Client) -> None:
    first, second, other = client.watch(NAME), client.watch(NAME), Client()
    next(first), next(second)
    with ThreadPoolExecutor() as pool, other:
        drained = [pool.submit(list, watch) for watch in (first, second)]
        first.close()
        assert drained[0].result(10) == []
        theirs = other.lock(NAME).acquire()
        hold = client.lock("/ls/test/other").acquire()
        waiter = pool.submit(client.lock(NAME).acquire)
        server.wait_for(NAME, waiters=1)
        client.close()
        drained[1].result(10)
        assert isinstance(waiter.exception(10), lockstep.ClosedError) and not hold.held and theirs.held
    with pytest.raises(lockstep.ClosedError):
        client.get(NAME)


def test_invalid_arguments(client: Client) -> None:
    calls: list[Callable[[], object]] = [
        lambda: client.lock("job").acquire(),
        lambda: client.lock(NAME, timeout=-1),
        lambda: client.lock(NAME, max_hold=float("nan")),
        lambda: client.lock(NAME, value=bytes(2000)).acquire(),
        lambda: client.semaphore(NAME, 0),
        lambda: client.lock(NAME).lease(30, key="short"),
        lambda: client.check(NAME, 1, "session"),
        lambda: client.list_locks("shop"),
        lambda: next(client.watch("job")),
        lambda: Client(ttl=0.1),
        lambda: Client(trust_env=False),
    ]
    for call in calls:
        with pytest.raises(InvalidRequestError):
            call()
    with pytest.raises(TypeError, match=r"must be a str, got int.*timeout=30"):
        client.lock(NAME, 30)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="timout.*are timeout, value"):
        client.lock(NAME, timout=1)  # type: ignore[call-arg]
    assert lockstep.escape_segment("a/b") == "a%2Fb"


def test_invalid_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("LOCKSTEP_ENDPOINTS", raising=False)
    with pytest.raises(InvalidRequestError):
        Client("http://db1")
    with pytest.raises(InvalidRequestError):
        Client("db1:7400", token="secret")
    with Client() as client, pytest.raises(InvalidRequestError, match="LOCKSTEP_ENDPOINTS"):
        client.connect()


def test_unreachable_cluster() -> None:
    with Client("127.0.0.1:1", call_timeout=0.3) as client, pytest.raises(lockstep.UnavailableError):
        client.connect()


def test_listener_gets_events_and_cannot_fail_a_call(lockstep_server: Server) -> None:
    events: list[object] = []

    class Recorder(lockstep.Listener):
        def on_acquire(self, name: str, waited: float, error: lockstep.LockstepError | None) -> None:
            events.append(type(error) if error else name)
            raise RuntimeError("a faulty listener")

        def on_release(self, name: str, held: float) -> None:
            events.append(held >= 0.1)

    with Client(lockstep_server.endpoints, listener=Recorder()) as client, client.lock(NAME):
        assert client.lock(NAME).try_acquire() is None
        time.sleep(0.1)
    assert events == [NAME, LockBusyError, True]
