"""Reads Avro's binary encoding without trusting it.

A few bytes can claim an array of 2⁶² nulls, or records that are nested deeply enough to overflow the stack.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from typing import Any

from reliamq.serializers.framing import TRUNCATED, read_long

__all__ = ["MAX_DEPTH", "PRIMITIVES", "Cursor", "Read"]

MAX_DEPTH = 100
"""How many records, arrays and maps may be nested."""
FREE_VALUES = 10_000
VALUES_PER_BYTE = 4
"""Nulls and records take no space, so their number is limited separately, in proportion to the size of the body."""


class Cursor:
    """A position in a body. Every method raises ValueError for data that is malformed or exceeds a limit."""

    __slots__ = ("_body", "_depth", "_max_values", "_position", "_values")

    def __init__(self, body: bytes, start: int = 0) -> None:
        self._body = body
        self._position = start
        self._depth = 0
        self._values = 0
        self._max_values = FREE_VALUES + VALUES_PER_BYTE * len(body)

    def read_long(self) -> int:
        value, self._position = read_long(self._body, self._position)
        return value

    def read_index(self, size: int, what: str) -> int:
        index, self._position = read_long(self._body, self._position)
        if not 0 <= index < size:
            raise ValueError(f"it has index {index} for a {what} with {size} choices")
        return index

    def read_fixed(self, size: int) -> bytes:
        start = self._position
        self._position += size
        if self._position > len(self._body):
            raise ValueError(TRUNCATED)
        return self._body[start : self._position]

    def read_bytes(self) -> bytes:
        size, start = read_long(self._body, self._position)
        self._position = start + size
        if size < 0 or self._position > len(self._body):
            raise ValueError(f"it claims a value of {size} bytes, which does not fit in the body")
        return self._body[start : self._position]

    def read_string(self) -> str:
        try:
            return self.read_bytes().decode()
        except UnicodeDecodeError as error:
            raise ValueError("it has an invalid value: a string is not UTF-8") from error

    def items(self) -> Iterator[int]:
        """Yield once for each item of an array or a map. The caller reads the item."""
        while count := self.read_long():
            if count < 0:  # the size of the block follows
                self.read_long()

            self.enter(abs(count))
            yield from range(abs(count))
            self.leave()

    def enter(self, values: int) -> None:
        """Start a record or a block with this number of values."""
        self._depth += 1
        self._values += values
        if self._depth > MAX_DEPTH:
            raise ValueError(f"it is nested more than {MAX_DEPTH} levels deep")
        if self._values > self._max_values:
            raise ValueError(f"it claims more than {self._max_values} values, the limit for {len(self._body)} bytes")

    def leave(self) -> None:
        self._depth -= 1

    def check_end(self) -> None:
        if remaining := len(self._body) - self._position:
            raise ValueError(f"{remaining} bytes follow the record, so it was not written with the schema it names")


Read = Callable[[Cursor], Any]

PRIMITIVES: dict[str, Read] = {
    "null": lambda cursor: None,
    "boolean": lambda cursor: cursor.read_fixed(1) != b"\0",
    "int": Cursor.read_long,
    "long": Cursor.read_long,
    "float": lambda cursor: struct.unpack("<f", cursor.read_fixed(4))[0],
    "double": lambda cursor: struct.unpack("<d", cursor.read_fixed(8))[0],
    "bytes": Cursor.read_bytes,
    "string": Cursor.read_string,
}
