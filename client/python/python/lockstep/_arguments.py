"""Checks of integer arguments, with errors that name the argument."""

import operator
from typing import SupportsIndex

from ._errors import InvalidRequestError


def integer(value: int, name: str) -> int:
    if not isinstance(value, SupportsIndex):
        raise TypeError(f"{name} must be an integer, got {type(value).__name__}")
    return operator.index(value)


def valid_permits(permits: int) -> int:
    return _integer_between(permits, "permits", 1, 65_535)


def valid_token(token: int) -> int:
    return _integer_between(token, "token", 0, 2**64 - 1)


def _integer_between(value: int, name: str, lowest: int, highest: int) -> int:
    value = integer(value, name)
    if not lowest <= value <= highest:
        raise InvalidRequestError(f"{name} must be between {lowest} and {highest}, got {value}")
    return value
