"""Signals, forks and interpreter exit."""

import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from conftest import NAME, Spawn, example, read_until
from lockstep import Client
from lockstep.testing import Server


def read_line(process: "subprocess.Popen[str]") -> str:
    assert process.stdout and process.stderr
    return process.stdout.readline().strip() or process.stderr.read()


def assert_clean_exit(process: "subprocess.Popen[str]", code: int = 0) -> None:
    assert (process.communicate(timeout=60)[1], process.returncode) == ("", code)


@pytest.mark.parametrize(
    "wait",
    [
        "client.lock(NAME).acquire()",
        "client.lock(NAME).lease(60)",
        "asyncio.run(lockstep.AsyncClient(ttl=60).lock(NAME).acquire())",
    ],
)
@pytest.mark.parametrize("then", ["input()", "pass"])
def test_ctrl_c_leaves_the_queue(
    server: Server, lockstep_client: Client, spawn: Spawn, wait: str, then: str
) -> None:
    with lockstep_client.lock(NAME):
        process = spawn(f"""
            import signal
            signal.signal(signal.SIGINT, signal.default_int_handler)
            try:
                {wait}
            except KeyboardInterrupt:
                print("interrupted")
                {then}
        """)
        server.wait_for(NAME, waiters=1, timeout=30)
        process.send_signal(signal.SIGINT)
        assert read_line(process) == "interrupted"
        server.wait_for(NAME, waiters=0)


@pytest.mark.parametrize("is_async", [False, True])
def test_documented_election_hands_over_on_sigterm(server: Server, spawn: Spawn, is_async: bool) -> None:
    name = "/ls/shop/scheduler"
    script = f"import signal\n{'async ' * is_async}def run_due_jobs(fence): print(fence)\n"
    if is_async:
        body = textwrap.indent("client = lockstep.AsyncClient(ttl=60)\n" + example("async def schedule"), " ")
        script += f"async def main():\n{body}asyncio.run(main())\n"
    else:
        script += example("def schedule")
    # The process stays alive, so that its exit cannot pass as a release.
    script += "print('returned')\nsys.stdin.read()"
    candidates = []
    for waiters in range(3):
        candidates.append(spawn(script))
        server.wait_for(name, waiters=waiters, timeout=30)
    leader, standby, successor = candidates
    fence = int(read_line(leader))

    standby.terminate()
    assert read_line(standby) == "returned"
    server.wait_for(name, waiters=1)
    leader.terminate()
    server.wait_for(name, waiters=0)
    assert int(read_line(successor)) > fence
    assert_clean_exit(leader)
    assert_clean_exit(standby)


@pytest.mark.parametrize("end", ["pass", "sys.exit(3)"])
def test_exit_releases_locks_and_stops_daemon_threads(server: Server, spawn: Spawn, end: str) -> None:
    process = spawn(f"""
        def spin(hold):
            while hold.fence:
                time.sleep(0)
        hold = client.lock(NAME).acquire()
        other = asyncio.run(lockstep.AsyncClient(ttl=60).lock("/ls/test/async").acquire())
        for work in client.lock(NAME).acquire, lambda: list(client.watch(NAME)), lambda: spin(hold):
            threading.Thread(target=work, daemon=True).start()
        sys.stdin.read()
        {end}
    """)
    server.wait_for(NAME, waiters=1, timeout=30)
    assert_clean_exit(process, 0 if end == "pass" else 3)
    server.wait_for(NAME, holders=0, timeout=0)
    server.wait_for("/ls/test/async", holders=0, timeout=0)


def test_exit_releases_only_after_handlers_that_precede_the_import(server: Server) -> None:
    script = f"""
        import atexit, threading

        def work():
            with client.lock("{NAME}") as hold:
                started.set()
                is_exiting.wait()
                print(hold.held, client.get("{NAME}").holder_count)

        @atexit.register
        def finish_work():
            is_exiting.set()
            worker.join()

        import lockstep
        client = lockstep.Client(ttl=60)
        other = client.lock("/ls/test/other").acquire()
        started, is_exiting = threading.Event(), threading.Event()
        worker = threading.Thread(target=work, daemon=True)
        worker.start()
        started.wait()
    """
    command = [sys.executable, "-c", textwrap.dedent(script)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (result.stdout, result.stderr, result.returncode) == ("True 1\n", "", 0)
    server.wait_for("/ls/test/other", holders=0, timeout=0)


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_multiprocessing_child_can_use_locks_on_its_threads(
    server: Server, tmp_path: Path, method: str
) -> None:
    """A child clears the exit handlers that it inherits, which must not pass for an exit."""
    script = f"""
        import multiprocessing, threading, lockstep

        client = lockstep.Client(ttl=60)

        @client.lock("{NAME}")
        def work(hold):
            print(hold.held)

        def child():
            thread = threading.Thread(target=work)
            thread.start()
            thread.join()

        if __name__ == "__main__":
            process = multiprocessing.get_context("{method}").Process(target=child)
            process.start()
            process.join()
    """
    (tmp_path / "main.py").write_text(textwrap.dedent(script))
    command = [sys.executable, "-W", "ignore:This process", str(tmp_path / "main.py")]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (result.stdout, result.stderr, result.returncode) == ("True\n", "", 0)


def test_exit_is_bounded_during_an_outage(server: Server, spawn: Spawn) -> None:
    process = spawn("hold = client.lock(NAME).acquire(); print('held'); sys.stdin.read()")
    assert read_line(process) == "held"
    with server.outage():
        process.communicate(timeout=10)
    assert process.returncode == 0


def test_forked_child_can_enter_an_inherited_hold(spawn: Spawn) -> None:
    process = spawn("""
        hold = client.lock(NAME).acquire()
        if child := os.fork():
            assert os.waitpid(child, 0)[1] == 0
        with hold:
            assert hold.held == bool(child)
    """)
    assert_clean_exit(process)


def test_forked_child_neither_uses_nor_releases_the_parents_locks(spawn: Spawn) -> None:
    process = spawn("""
        import gc
        def assert_forked(call):
            try:
                call()
            except lockstep.ForkedError:
                return
            raise AssertionError(call)

        lock, parent_id = client.lock(NAME, reentrant="job"), client.id
        with lock as hold, client.lock("/ls/test/lease").lease(60) as lease, client.watch(NAME) as watch:
            if child := os.fork():
                assert os.waitpid(child, 0)[1] == 0
                assert client.check(NAME, hold.token) and client.check(lease.name, lease.token)
                assert next(watch).is_initial_state and client.get("/ls/test/child").holders == []
            else:
                assert not hold.held and not lease.held
                for call in lambda: hold.fence, hold.release, hold.wait_lost, lease.release, watch.next:
                    assert_forked(call)
                assert lock.try_acquire() is None and client.id != parent_id
                own = lockstep.Client(ttl=60).lock("/ls/test/child").acquire()
        client.close()
        del client, lock, hold, lease, watch
        gc.collect()
    """)
    assert_clean_exit(process)


def test_multiprocessing_workers_exclude_each_other_while_the_parent_is_busy(spawn: Spawn) -> None:
    process = spawn("""
        import multiprocessing
        context = multiprocessing.get_context("fork")
        counter, async_client = context.RawValue("i"), lockstep.AsyncClient()

        def increment():
            value = counter.value
            time.sleep(0.002)
            counter.value = value + 1

        async def increment_async():
            async with async_client.lock(NAME):
                increment()

        def work():
            with client.lock(NAME):
                increment()
            asyncio.run(increment_async())

        def churn():
            while True:
                with client.lock("/ls/test/churn"):
                    pass

        threading.Thread(target=churn, daemon=True).start()
        work()
        workers = [context.Process(target=work, daemon=True) for _ in range(20)]
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join(30)
        assert counter.value == 42
    """)
    assert_clean_exit(process)


def test_warnings_wait_for_a_full_pipe_instead_of_blocking(spawn: Spawn) -> None:
    process = spawn("""
        import fcntl
        os.write(2, b"\\n" * fcntl.fcntl(2, fcntl.F_GETPIPE_SZ))
        hold = client.lock(NAME).acquire()
        client.revoke(NAME, hold.token, hold.session, force=True)
        hold.wait_lost()
        print("lost")
        input()
        client.get(NAME)
    """)
    read_until(process.stdout, "lost")
    assert process.stderr
    process.stderr.read(8192)
    print(file=process.stdin, flush=True)
    read_until(process.stderr, "lock lost")
