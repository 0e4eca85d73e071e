"""Gives each run of a handler its inputs as they arrived.

One attempt can run a handler several times: after a conflict (I4), or if a middleware calls it again. The database
rolls a failed run back, but the changes that the run has made to its arguments would remain.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from datetime import timedelta
from typing import Any, Protocol

from reliamq.spi import EffectBusy, Message

__all__ = ["Copied", "Decoded", "Input"]

NOT_COPIED = "after a conflict, the call is repeated too, because its result or its message cannot be copied"


class Input(Protocol):
    """The source of a handler's argument."""

    def take(self) -> Any:
        """Return a value that no earlier run has had."""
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
    """Values that cannot be created again. The first run gets the originals, and each further run a deep copy."""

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
            raise EffectBusy(timedelta(seconds=1), NOT_COPIED) from self._error
        return _copy(self._snapshot)


def _copy(values: tuple[Any, ...]) -> tuple[Any, ...]:
    sentinels = {id(value): value for value in values if type(value) is object}  # they are compared by identity
    return deepcopy(values, sentinels)
