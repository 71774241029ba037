"""Adapts a function to run under a lock, for `Lock.__call__` and `AsyncLock.__call__`."""

import asyncio
import contextlib
import functools
import inspect
import re
import string
from collections.abc import Callable
from types import FrameType
from typing import Any, ParamSpec, Protocol, TypeVar

from ._annotations import hide_annotation, signature_of
from ._base import BaseHold, escape_segment

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
S_contra = TypeVar("S_contra", contravariant=True)
P = ParamSpec("P")

# The parameter that receives the hold.
_HOLD = "hold"
_GENERATOR_WORK = "a generator would run without the lock; use a `with` statement inside it"
_TASK_WORK = "a task would run without the lock; use an `async with` statement inside the async function"
# The first two are the public base classes of the results of `contextmanager` and `asynccontextmanager`.
_MANAGERS = (
    contextlib.ContextDecorator,
    contextlib.AsyncContextDecorator,
    contextlib.closing,
    contextlib.aclosing,
)


class HoldFirst(Protocol[P, T_co]):
    def __call__(self, hold: Any, *args: P.args, **kwargs: P.kwargs) -> T_co: ...


class HoldSecond(Protocol[S_contra, P, T_co]):
    def __call__(self, first: S_contra, /, hold: Any, *args: P.args, **kwargs: P.kwargs) -> T_co: ...


class HoldAfterSelf(Protocol[S_contra, P, T_co]):
    """Unlike `HoldSecond`, this matches a method with `**kwargs`."""

    def __call__(_, /, self: S_contra, hold: Any, *args: P.args, **kwargs: P.kwargs) -> T_co: ...


class _NameFormatter(string.Formatter):
    """Turns each argument into one escaped segment, so that it cannot name another lock."""

    def format_field(self, value: object, format_spec: str) -> str:
        if isinstance(value, bytes):
            return escape_segment(value)
        # Such text has a memory address, so each process would take a different lock.
        if format(value) == object.__repr__(value):
            raise TypeError(f"a {type(value).__name__} cannot be part of a lock name; use an attribute of it")
        return escape_segment(format(value, format_spec))


class Decorated:
    """A function, and the names of its locks as templates of its arguments."""

    def __init__(self, function: Callable[..., Any], templates: tuple[str, ...]) -> None:
        if _is_generator_function(function):
            raise TypeError(_GENERATOR_WORK)
        self._function = function
        self._templates = templates
        self._inner = signature_of(function)
        parameters = {name: it for name, it in self._inner.parameters.items() if name != _HOLD}
        self._outer = self._inner.replace(parameters=list(parameters.values()))
        for template in templates:
            for _, field, _, _ in string.Formatter().parse(template):
                if field is not None and re.split(r"[.\[]", field)[0] not in parameters:
                    choices = ", ".join(parameters) or "none"
                    raise TypeError(
                        f"{{{field}}} in {template} is not a parameter; the choices are {choices}"
                    )

    def wrap(self, wrapper: Callable[..., T]) -> Callable[..., T]:
        """Make `wrapper` look like the function. Frameworks must not see the hold's parameter."""
        functools.update_wrapper(wrapper, self._function)
        hide_annotation(wrapper, self._function, _HOLD)
        wrapper.__dict__["__signature__"] = self._outer
        return wrapper

    def bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Return a call's arguments by name."""
        bound = self._outer.bind(*args, **kwargs)
        bound.apply_defaults()
        return bound.arguments

    def names(self, arguments: dict[str, Any]) -> list[str]:
        return [_NameFormatter().vformat(template, (), arguments) for template in self._templates]

    def call(self, arguments: dict[str, Any], hold: BaseHold) -> Any:
        bound = self._inner.bind_partial()
        bound.arguments.update(arguments)
        if _HOLD in self._inner.parameters:
            bound.arguments[_HOLD] = hold
        return self._function(*bound.args, **bound.kwargs)


def refuse_unfinished(function: Callable[..., object], result: T) -> T:
    """Return a function's result, unless the function's body would continue after the release.

    Only the result shows this, because another decorator may run a generator or a task to its end.
    """
    if isinstance(result, asyncio.Task) and not result.done() and _wraps_async_function(function):
        result.cancel()
        raise TypeError(_TASK_WORK)
    frame = _generator_frame(result)
    if frame and frame.f_code.co_name != "<genexpr>":
        raise TypeError(_GENERATOR_WORK)
    # An ordinary function may return a generator expression or a context manager after its work.
    if (frame or isinstance(result, _MANAGERS)) and _is_or_wraps(function, _is_generator_function):
        raise TypeError(_GENERATOR_WORK)
    return result


def _is_or_wraps(function: Callable[..., object], matches: Callable[[object], bool]) -> bool:
    inner = inspect.unwrap(function, stop=matches)
    if isinstance(inner, functools.partial):
        return _is_or_wraps(inner.func, matches)
    return matches(inner) or matches(inspect.unwrap(type(inner).__call__))


def _wraps_async_function(function: Callable[..., object]) -> bool:
    """Whether a wrapper surrounds an `async def`. Without one, a returned task is not the function's body."""
    if hasattr(function, "__wrapped__"):
        return _is_or_wraps(function.__wrapped__, inspect.iscoroutinefunction)
    if isinstance(function, functools.partial):
        return _wraps_async_function(function.func)
    return hasattr(type(function).__call__, "__wrapped__") and _wraps_async_function(type(function).__call__)


def _is_generator_function(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _generator_frame(result: object) -> FrameType | None:
    """Return `None` unless the result is an unfinished generator."""
    if inspect.isgenerator(result):
        return result.gi_frame
    if inspect.isasyncgen(result):
        return result.ag_frame
    return None
