"""Decorators for context managers that must release even if they are interrupted. See `src/scope.rs`.

An object admits one `with` block in its lifetime. Python does not tell `__exit__` which block is ending, and
neither does the thread or task: generators interleave blocks on one thread, and frameworks move them between
threads. Sequential blocks are refused too, so that the mistake shows without concurrency.
"""

from collections.abc import Callable
from typing import Any, ClassVar, TypeVar, cast

from ._native import Enter, Exit, Scope

F = TypeVar("F", bound=Callable[..., Any])


class Scoped:
    _REUSE_ADVICE: ClassVar[str]
    _scope: Scope

    def _check_usable(self) -> None:
        """Raise if the object has ended."""


def enters(method: F) -> F:
    """Decorate `__enter__` or `__aenter__`."""

    def enter(self: Scoped, is_first: bool | None = None) -> object:
        if is_first is None:
            # The call came through the class, as from an `ExitStack`.
            is_first = self._scope.claim()
        self._check_usable()
        if not is_first:
            raise RuntimeError(f"{self!r} has already been used in a `with` statement; {self._REUSE_ADVICE}")
        return method(self)

    return cast(F, Enter(enter))


def exits(method: F) -> F:
    """Decorate `__exit__`."""
    return cast(F, Exit(method))


def exits_async(method: F) -> F:
    """Decorate `__aexit__`, whose coroutine replaces it on the interpreter's stack."""

    def start(self: Scoped, *outcome: object) -> object:
        # In a variable, the coroutine would live as long as a traceback.
        return self._scope.release_with(method(self, *outcome))

    return cast(F, Exit(start))
