"""What Python adds to partitions: threads, tasks and signals. The conformance suite tests the protocol."""

import asyncio
import contextlib
import itertools
import queue
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

import lockstep
from conftest import NAME, Spawn, example, read_until, wait_until
from lockstep import AsyncClient, AsyncPartition, Client, ClosedError, InvalidRequestError, Partition
from lockstep.testing import Server

MEMBERS = f"{NAME}/members"
SLOTS = f"{NAME}/partitions"


@contextlib.contextmanager
def running(client: Client, count: int, work: Callable[[Partition], object]) -> Iterator[Future[None]]:
    stop = threading.Event()
    with ThreadPoolExecutor() as executor:
        result = executor.submit(client.partitions(NAME, count).run_until, stop, work)
        try:
            yield result
        finally:
            stop.set()
    result.result()


@pytest.mark.parametrize(
    "kind, text", [("def", "lockstep.Partition"), ("async def", "lockstep.AsyncPartition")]
)
def test_documented_pool_routes_and_leaves_on_sigterm(
    spawn: Spawn, lockstep_client: Client, monkeypatch: pytest.MonkeyPatch, kind: str, text: str
) -> None:
    monkeypatch.setenv("POD_NAME", "pod-3")
    pool = example(text)
    assert len([line for line in pool.splitlines() if line]) <= 10
    worker = spawn(f"{kind} process(index, fence):\n    if index == 255: print('working')\n{pool}")
    follower = spawn(example("observe_partitions"))
    read_until(worker.stdout, "working")
    read_until(follower.stdout, "10.0.0.5:80")
    assert lockstep_client.get("/ls/shop/orders/members").holders[0].value == b"count=256 id=pod-3"
    worker.terminate()
    assert worker.communicate(timeout=30)[1] == "" and worker.returncode == 0
    assert lockstep_client.list_locks("/ls/shop") == []
    read_until(follower.stdout, "unowned")


def test_thousand_threads_share_file_descriptors_and_do_not_poll(
    spawn: Spawn, lockstep_client: Client
) -> None:
    worker = spawn("""
        import resource
        resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
        started = threading.Semaphore(0)

        def work(partition):
            partition.set_value("ready")
            started.release()
            partition.wait_stop_requested()

        pool = lockstep.Client().partitions(NAME, 1000)
        threading.Thread(target=pool.run, args=[work], daemon=True).start()
        for _ in range(1000):
            started.acquire()
        time.sleep(1)
        before = time.process_time()
        time.sleep(10)
        print("load", (time.process_time() - before) / 10)
        sys.stdin.read()
    """)
    assert float(read_until(worker.stdout, "load").split()[1]) < 0.1
    indexes = set()

    def work(partition: Partition) -> None:
        indexes.add(partition.index)
        partition.wait_stop_requested()

    with running(lockstep_client, 1000, work):
        wait_until(lambda: len(indexes) == 500)
        # The interpreter exits under the other 500 threads.
        assert worker.communicate(timeout=30)[1] == "" and worker.returncode == 0
        wait_until(lambda: len(indexes) == 1000)


def test_ended_work_restarts_with_backoff(lockstep_client: Client, caplog: pytest.LogCaptureFixture) -> None:
    endings: list[Callable[[], object]] = [lambda: None, lambda: None, lambda: 1 / 0]
    starts = []
    fences = set()

    def work(partition: Partition) -> None:
        fences.add(partition.fence)
        starts.append(time.monotonic())
        if endings:
            endings.pop()()
        else:
            partition.wait_stop_requested()
            fences.add(partition.fence)

    with running(lockstep_client, 1, work):
        wait_until(lambda: len(starts) == 4)
    for (earlier, later), delay in zip(itertools.pairwise(starts), (0.05, 0.1, 0.2), strict=True):
        assert later - earlier >= delay
    assert len(fences) == 1
    assert caplog.text.count("restarting") == 2 and "2 more failures" in caplog.text
    assert "ZeroDivisionError" in caplog.text
    assert "while stopping" not in caplog.text


def test_work_may_return_on_the_stop_event(lockstep_client: Client, caplog: pytest.LogCaptureFixture) -> None:
    stop = threading.Event()
    lockstep_client.partitions(NAME, 4).run_until(stop, lambda _: stop.set())
    assert "restarting" not in caplog.text
    assert lockstep_client.list_locks(NAME) == []


@pytest.mark.parametrize("is_repeated", [False, True])
def test_only_the_first_ctrl_c_waits_for_the_work(
    spawn: Spawn, lockstep_client: Client, is_repeated: bool
) -> None:
    worker = spawn("""
        import signal
        signal.signal(signal.SIGINT, signal.default_int_handler)
        client.partitions(NAME, 1).run(lambda partition: (print("working"), os.read(0, 1)))
    """)
    read_until(worker.stdout, "working")
    worker.send_signal(signal.SIGINT)
    read_until(worker.stderr, "still running")
    assert lockstep_client.get(SLOTS).holder_count == 1
    if is_repeated:
        worker.send_signal(signal.SIGINT)
    else:
        print(file=worker.stdin, flush=True)
    assert worker.wait(10) == -signal.SIGINT
    assert lockstep_client.list_locks(NAME) == []


def test_revoke_restarts_the_work_and_close_ends_the_run(server: Server, lockstep_client: Client) -> None:
    partitions: queue.Queue[Partition] = queue.Queue()
    returned = []

    def work(partition: Partition) -> None:
        partitions.put(partition)
        partition.wait_stop_requested()
        time.sleep(0.2)
        returned.append(partition)

    with pytest.raises(ClosedError), running(lockstep_client, 1, work) as result:
        first = partitions.get(timeout=10)
        fence = first.fence
        server.revoke(SLOTS)
        assert not first.held and (first.index, first.count) == (0, 1)
        assert partitions.get(timeout=10).fence > fence
        lockstep_client.close()
        result.result(10)
    assert len(returned) == 2


def test_worker_without_threads_leaves(lockstep_client: Client) -> None:
    def work(partition: Partition) -> None:
        # No address space has room for this stack.
        threading.stack_size(1 << 60)
        lockstep_client.revoke(SLOTS, partition.token, partition.session)
        partition.wait_stop_requested()

    try:
        with pytest.raises(RuntimeError, match="thread"):
            lockstep_client.partitions(NAME, 1).run(work)
    finally:
        threading.stack_size(0)
    assert lockstep_client.list_locks(NAME) == []


def test_worker_outlasts_a_brief_shortage_of_threads(lockstep_client: Client) -> None:
    stop = threading.Event()
    recovery = threading.Timer(2, threading.stack_size, [0])

    def work(partition: Partition) -> None:
        if recovery.ident:
            stop.set()
            return
        recovery.start()
        threading.stack_size(1 << 60)
        lockstep_client.revoke(SLOTS, partition.token, partition.session)
        partition.wait_stop_requested()

    try:
        lockstep_client.partitions(NAME, 1).run_until(stop, work)
    finally:
        recovery.join()


def test_child_of_a_partition_thread_can_use_the_client(spawn: Spawn) -> None:
    worker = spawn("""
        def work(partition):
            if os.fork() == 0:
                print(partition.held, client.get(NAME + "/partitions").holder_count)
                os._exit(0)
            os.wait()
            print(partition.held)
            stop.set()

        stop = threading.Event()
        client.partitions(NAME, 1).run_until(stop, work)
    """)
    assert worker.communicate(timeout=30) == ("False 1\nTrue\n", "")


@pytest.mark.anyio
@pytest.mark.parametrize("is_repeated", [False, True])
async def test_cancelled_run_keeps_the_slot_until_the_work_returns(
    server: Server, lockstep_async_client: AsyncClient, is_repeated: bool
) -> None:
    started, cancelled, cleaned_up = (asyncio.Event() for _ in range(3))

    async def work(partition: AsyncPartition) -> None:
        started.set()
        try:
            await asyncio.sleep(60)
        finally:
            cancelled.set()
            await cleaned_up.wait()

    run = asyncio.create_task(lockstep_async_client.partitions(NAME, 1).run(work))
    await started.wait()
    run.cancel()
    await cancelled.wait()
    if is_repeated:
        run.cancel()
    await asyncio.sleep(0.3)
    assert run.done() == is_repeated
    assert (await lockstep_async_client.get(SLOTS)).holder_count == 1
    cleaned_up.set()
    with pytest.raises(asyncio.CancelledError):
        await run
    await asyncio.to_thread(server.wait_for, MEMBERS, holders=0, timeout=5 if is_repeated else 0)


def test_stray_cancellation_restarts_but_the_end_of_the_loop_leaves(
    lockstep_client: Client, lockstep_async_client: AsyncClient
) -> None:
    fences = []
    restarted = asyncio.Event()

    async def work(partition: AsyncPartition) -> None:
        fences.append(partition.fence)
        if len(fences) == 1:
            raise asyncio.CancelledError
        restarted.set()
        await asyncio.sleep(60)

    async def main() -> asyncio.Task[None]:
        run = asyncio.create_task(lockstep_async_client.partitions(NAME, 1).run(work))
        await restarted.wait()
        return run

    assert asyncio.run(main()).cancelled()
    assert fences == [fences[0]] * 2
    assert lockstep_client.list_locks(NAME) == []


def test_mistakes_fail_before_any_request(
    server: Server, lockstep_client: Client, lockstep_async_client: AsyncClient
) -> None:
    counts: list[Any] = [0, -1, 1001, 2**64, 4.0, "4", True, None]
    blocking_event: Any = threading.Event()
    with server.outage():
        for count in counts:
            with pytest.raises(InvalidRequestError):
                lockstep_client.partitions(NAME, count)
            with pytest.raises(InvalidRequestError):
                lockstep.partition_of("key", count)
        for name, address in [("job", ""), (NAME, "x" * 1025)]:
            with pytest.raises(InvalidRequestError):
                lockstep_client.partitions(name, 1, address=address).run(print)

        async def work(partition: object) -> None:
            pytest.fail("the work has started")

        with pytest.raises(TypeError, match="AsyncClient"):
            lockstep_client.partitions(NAME, 1).run(work)
        with pytest.raises(TypeError, match="asyncio.Event"):
            asyncio.run(lockstep_async_client.partitions(NAME, 1).run_until(blocking_event, work))


def test_empty_pool_has_no_owners(lockstep_client: Client) -> None:
    assignment = lockstep_client.observe_partitions(NAME).next(10)
    assert assignment.count == 0
    assert [assignment.owner(-1), assignment.owner(0), assignment.owner_of(b"key")] == [None] * 3
