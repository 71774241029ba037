"""Waiting must not use up file descriptors, and must work without any."""

import pytest

from conftest import Spawn

PRELUDE = """
import contextlib, resource, signal
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))

def wait_for_waiters(count):
    while client.get(NAME).waiter_count < count:
        time.sleep(0.05)

def use_up_descriptors():
    with contextlib.suppress(OSError):
        for _ in range(1024):
            os.dup(0)
"""
PATCHES = {
    "threads": "",
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}


def run(spawn: Spawn, kind: str, script: str) -> None:
    # Both libraries warn about a patch that follows other imports.
    process = spawn(f"import warnings; warnings.simplefilter('ignore')\n{PATCHES[kind]}{PRELUDE}{script}")
    errors = process.communicate(timeout=100)[1]
    assert process.returncode == 0, errors


@pytest.mark.parametrize("kind", PATCHES)
def test_600_waiters_share_a_few_descriptors(spawn: Spawn, kind: str) -> None:
    script = """
fences = []

@client.lock(NAME)
def work(hold):
    fences.append(hold.fence)

hold = client.lock(NAME).acquire()
threads = [threading.Thread(target=work, daemon=True) for _ in range(600)]
for thread in threads:
    thread.start()
wait_for_waiters(600)
assert len(os.listdir("/dev/fd")) < 30
started = time.monotonic()
hold.release()
for thread in threads:
    thread.join()
assert len(set(fences)) == 600
assert time.monotonic() - started < 30, "the waiters were not woken, and polled instead"
"""
    run(spawn, kind, script)


@pytest.mark.parametrize("kind", PATCHES)
def test_locks_work_without_a_free_descriptor(spawn: Spawn, kind: str) -> None:
    script = """
hold = client.lock(NAME).acquire()
use_up_descriptors()
granted = threading.Event()
threading.Thread(target=client.lock(NAME)(granted.set), daemon=True).start()
wait_for_waiters(1)
hold.release()
assert granted.wait(10)
"""
    run(spawn, kind, script)


def test_signal_interrupts_a_wait_without_a_free_descriptor(spawn: Spawn) -> None:
    script = """
hold = client.lock(NAME).acquire()
use_up_descriptors()
signal.signal(signal.SIGALRM, lambda *_: sys.exit(0))
signal.setitimer(signal.ITIMER_REAL, 0.2)
client.lock(NAME, timeout=5).acquire()
"""
    run(spawn, "threads", script)


def test_exit_is_clean_while_daemon_threads_wait(spawn: Spawn) -> None:
    script = """
class SlowExit:
    def __del__(self, sleep=time.sleep):
        sleep(0.6)

# Unlike the client's own calls, these waits outlast the exit handlers.
for _ in range(10):
    threading.Thread(target=lockstep._native.Wakeups().wait, args=(0.3,), daemon=True).start()
slow_exit = SlowExit()
"""
    run(spawn, "threads", script)
