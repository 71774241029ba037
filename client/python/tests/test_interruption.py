"""A signal handler can raise anywhere in a `with` statement, which must still release its lock."""

import asyncio
import contextlib
import dis
import gc
import inspect
import os
import sys
from types import FrameType
from typing import Any

import pytest

import lockstep
from conftest import NAME, Spawn
from lockstep import AsyncClient, Client
from lockstep.testing import Server

# Every bytecode of these statements is interrupted.
SHORT_FORMS = [
    "with client.lock(NAME): pass",
    "with client.lock(NAME, NAME + '2', reentrant='job'): pass",
    "client.lock(NAME)(lambda: None)()",
    "async with client.lock(NAME): pass",
]
# These pass a hold to their `with` statement, or clean up in Python.
LONG_FORMS = [
    "with client.lock(NAME).acquire(): pass",
    "with client.lock(NAME).try_acquire(): pass",
    "with client.lock(NAME).lease(600): pass",
    "client.lock(NAME).lead(lambda hold: None)",
    "async with await client.lock(NAME).acquire(): pass",
    "async with await client.lock(NAME).lease(600): pass",
]
# The bytecodes from `return hold` to `__enter__`, before which the interpreter runs no signal handler.
HANDOFF = {"RETURN_VALUE", "END_SEND", "BEFORE_WITH", "BEFORE_ASYNC_WITH", "COPY", "SWAP", "LOAD_SPECIAL"}


def next_operation(frame: FrameType) -> str:
    code = frame.f_code.co_code
    name = dis.opname[code[frame.f_lasti]]
    # Python 3.14 calls `__enter__` with an ordinary `CALL`, which checks for signals only afterwards.
    if name == "CALL" and dis.opname[code[frame.f_lasti - 2]] == "LOAD_SPECIAL":
        return "BEFORE_WITH"
    return name


class Interrupt(BaseException):
    pass


class Interrupter:
    """A trace function that raises at the first bytecode that it has not interrupted on this call path."""

    def __init__(self, skipped: set[str]) -> None:
        self.skipped = skipped
        self.seen: set[object] = set()

    def __call__(self, frame: FrameType, event: str, _: object) -> Any:
        if not self.is_traced(frame):
            return None
        frame.f_trace = self
        frame.f_trace_opcodes = True
        if event == "opcode" and next_operation(frame) not in self.skipped:
            if (path := self.path(frame)) not in self.seen:
                self.seen.add(path)
                raise Interrupt
        return self

    def is_traced(self, frame: FrameType) -> bool:
        is_ours = frame.f_code.co_filename.startswith(("<statement>", os.path.dirname(lockstep.__file__)))
        return is_ours and self.path(frame) is not None

    def path(self, frame: FrameType | None) -> object:
        places = []
        while frame:
            places.append((id(frame.f_code), frame.f_lasti))
            if frame.f_code.co_filename == "<statement>":
                return tuple(places)
            frame = frame.f_back
        return None


@pytest.mark.timeout(600)
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("statement", SHORT_FORMS + LONG_FORMS)
def test_exception_at_any_bytecode_leaks_no_lock(
    server: Server, lockstep_client: Client, statement: str
) -> None:
    is_async = statement.startswith("async")
    names: dict[str, Any] = {"NAME": NAME, "client": AsyncClient() if is_async else lockstep_client}
    exec(compile(f"{'async ' * is_async}def run():\n {statement}", "<statement>", "exec"), names)
    interrupter = Interrupter(HANDOFF if statement in LONG_FORMS else set())
    # Error reporters keep tracebacks, so the release must not depend on their destruction.
    errors = []
    gc.collect()
    gc.disable()
    try:
        while True:
            sys.settrace(interrupter)
            try:
                asyncio.run(names["run"]()) if is_async else names["run"]()
                break
            except Interrupt as error:
                errors.append(error)
            finally:
                sys.settrace(None)
            lockstep_client.lock(NAME, NAME + "2", timeout=10).acquire().release()
            errors.clear()
            gc.collect(0)
    finally:
        gc.enable()
    assert len(interrupter.seen) > 500


@pytest.mark.timeout(600)
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("call", ["acquire()", "lease(600)"])
def test_handle_is_not_held_after_an_interrupted_block(
    lockstep_client: Client, call: str, is_async: bool
) -> None:
    names: dict[str, Any] = {}
    prefix = "async " * is_async
    exec(compile(f"{prefix}def run(handle):\n {prefix}with handle: pass", "<statement>", "exec"), names)
    lock = (AsyncClient() if is_async else lockstep_client).lock(NAME, timeout=10)
    interrupter = Interrupter(set())
    finish: Any = asyncio.run if is_async else lambda result: result
    while True:
        handle = finish(eval(f"lock.{call}", {"lock": lock}))
        sys.settrace(interrupter)
        try:
            finish(names["run"](handle))
            break
        except Interrupt:
            pass
        finally:
            sys.settrace(None)
        if handle._scope.claim():
            # The statement had not begun.
            finish(handle.release())
        gc.collect(0)
        with lockstep_client.lock(NAME, timeout=10):
            assert not handle.held
            assert handle.remaining == 0
            with pytest.raises(lockstep.LockLostError):
                _ = handle.fence
    assert len(interrupter.seen) > 100


@pytest.mark.parametrize("subject", ["client.lock(NAME)", "client.lock(NAME).acquire()"])
def test_random_signals_reach_the_caller_and_leak_no_lock(spawn: Spawn, subject: str) -> None:
    process = spawn(f"""
        import random, signal

        def interrupt(*_):
            global has_raised
            has_raised = True
            raise TimeoutError

        signal.signal(signal.SIGALRM, interrupt)
        for _ in range(2000):
            has_raised = False
            try:
                signal.setitimer(signal.ITIMER_REAL, random.uniform(0.0001, 0.004))
                while not has_raised:
                    with {subject}:
                        pass
                sys.exit("the exception was swallowed")
            except TimeoutError:
                client.lock(NAME, timeout=10).acquire().release()
    """)
    assert (process.communicate(timeout=100)[1], process.returncode) == ("", 0)


def test_inspection_and_exit_stacks_do_not_release_early(lockstep_client: Client) -> None:
    hold = lockstep_client.lock(NAME).acquire()
    inspect.getmembers(hold)
    with hold:
        inspect.getmembers(hold)
        assert hold.held
    with contextlib.ExitStack() as stack:
        assert stack.enter_context(lockstep_client.lock(NAME)).held
    assert lockstep_client.get(NAME).holders == []


@pytest.mark.anyio
async def test_async_exit_stack_holds_the_lock(lockstep_async_client: AsyncClient) -> None:
    async with contextlib.AsyncExitStack() as stack:
        assert (await stack.enter_async_context(lockstep_async_client.lock(NAME))).held
    assert (await lockstep_async_client.get(NAME)).holders == []
