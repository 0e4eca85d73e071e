"""Gives each run of a handler its inputs as they arrived.

One attempt can run a handler several times: after a conflict (I4), or if a middleware calls it again. The database
rolls a failed run back, but the changes that the run has made to its arguments would remain.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from copy import deepcopy
from typing import Any, Protocol

from reliamq.spi import Message

__all__ = ["Copied", "Decoded", "Input", "NotCopied"]

NOT_COPIED = "after a conflict, the call is repeated too, because its result or its message cannot be copied"


class NotCopied(Exception):
    """A further run needs a copy of a value that cannot be copied."""


class Input(Protocol):
    """The source of a handler's argument."""

    def take(self) -> Any:
        """Return a value that no earlier run has changed."""
        ...


class Decoded:
    """A message that is decoded at once for the first run, and again for each further run."""

    __slots__ = ("_decode", "_is_taken", "_message", "_model")

    def __init__(self, decode: Callable[[Message], Any], message: Message) -> None:
        self._decode = decode
        self._message = message
        self._model = decode(message)
        self._is_taken = False

    def take(self) -> Any:
        if self._is_taken:
            return self._decode(self._message)
        self._is_taken = True
        return self._model


class Copied:
    """Values that cannot be created again. A further run gets deep copies in place of those that have changed."""

    def __init__(self, values: tuple[Any, ...]) -> None:
        self._values = values
        self._is_taken = False
        self._error: Exception | None = None

        try:
            self._snapshot = _copy(values)
        except Exception as error:  # only a further run needs the copy
            self._error = error

    def take(self) -> Any:
        if not self._is_taken:
            self._is_taken = True
            return self._values
        if self._error is not None:
            raise NotCopied(NOT_COPIED) from self._error

        # A handler may compare a value with a constant by identity
        pairs = zip(self._values, _copy(self._snapshot), strict=True)
        return tuple(original if _is_unchanged(original, copy) else copy for original, copy in pairs)


def _is_unchanged(original: object, copy: object) -> bool:
    try:
        return pickle.dumps(original) == pickle.dumps(copy)  # `==` may compare only identities or primary keys
    except Exception:  # not comparable, so it may have changed
        return False


def _copy(values: tuple[Any, ...]) -> tuple[Any, ...]:
    if any(_has_open_stream(value) for value in values):  # copying a streamed response of `requests` would consume it
        raise TypeError("cannot copy an object with an open stream")

    sentinels = {id(value): value for value in values if type(value) is object}  # they are compared by identity
    return deepcopy(values, sentinels)


def _has_open_stream(value: object) -> bool:
    streams = [item for item in getattr(value, "__dict__", {}).values() if isinstance(item, io.IOBase)]
    return any(not stream.closed and not stream.seekable() for stream in streams)
