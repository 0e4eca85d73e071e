"""Checks Avro data before fastavro decodes it.

fastavro trusts the data. A few bytes can claim an array of 2⁶² nulls, recursive records can overflow the C stack, a
negative index selects a branch or a symbol from the end, and a decimal is rounded to its precision.
"""

from __future__ import annotations

from typing import Any

from reliamq.serializers.avro.schemas import AvroType, kind_of
from reliamq.serializers.framing import TRUNCATED, read_long

__all__ = ["MAX_DEPTH", "check_bounds"]

MAX_DEPTH = 100
"""How many records, arrays and maps may be nested."""
FREE_VALUES = 10_000
VALUES_PER_BYTE = 4
"""Nulls and records take no space, so their number is limited separately, in proportion to the size of the body."""
FIXED_SIZES = {"null": 0, "boolean": 1, "float": 4, "double": 8}


def check_bounds(body: bytes, start: int, writer: AvroType) -> None:
    """Check that the bytes from `start` on are exactly one value of the writer's schema, within the limits.

    Raises:
        ValueError: They are not.
    """
    end = _Scanner(body, writer).skip(writer.schema, start, 0)
    if end > len(body):
        raise ValueError(TRUNCATED)
    if end < len(body):
        raise ValueError(f"{len(body) - end} bytes follow the record, so it was not written with the schema it names")


class _Scanner:
    def __init__(self, body: bytes, writer: AvroType) -> None:
        self._body = body
        self._named = writer.named
        self._max_values = FREE_VALUES + VALUES_PER_BYTE * len(body)
        self._values = 0

    def skip(self, schema: Any, position: int, depth: int) -> int:
        """Return the position after the value at `position`."""
        if isinstance(schema, list):
            index, position = self._read_index(len(schema), position, "union")
            return self.skip(schema[index], position, depth)

        kind = kind_of(schema)
        if kind in self._named:
            schema = self._named[kind]
            kind = schema["type"]

        if kind in ("long", "int"):
            return read_long(self._body, position)[1]
        if kind in ("string", "bytes", "fixed"):
            return self._skip_bytes(schema, kind, position)
        if kind in FIXED_SIZES:
            return position + FIXED_SIZES[kind]
        if kind == "enum":
            return self._read_index(len(schema["symbols"]), position, "enum")[1]

        if depth >= MAX_DEPTH:
            raise ValueError(f"it is nested more than {MAX_DEPTH} levels deep")
        if kind in ("array", "map"):
            return self._skip_blocks(schema, position, depth + 1)

        self._count(len(schema["fields"]))
        for field in schema["fields"]:
            position = self.skip(field["type"], position, depth + 1)
        return position

    def _read_index(self, size: int, position: int, what: str) -> tuple[int, int]:
        index, position = read_long(self._body, position)
        if not 0 <= index < size:
            raise ValueError(f"it has index {index} for a {what} with {size} choices")
        return index, position

    def _skip_bytes(self, schema: Any, kind: str, position: int) -> int:
        size, position = (schema["size"], position) if kind == "fixed" else read_long(self._body, position)
        end = position + size
        if size < 0 or end > len(self._body):
            raise ValueError(f"it claims a value of {size} bytes, which does not fit in the body")

        if isinstance(schema, dict) and schema.get("logicalType") == "decimal":
            unscaled = int.from_bytes(self._body[position:end], "big", signed=True)
            if abs(unscaled) >= 10 ** schema["precision"]:
                raise ValueError(f"it has a decimal with more than the {schema['precision']} digits of its schema")
        return end

    def _skip_blocks(self, schema: Any, position: int, depth: int) -> int:
        is_map = schema["type"] == "map"
        item = schema["values" if is_map else "items"]

        while True:
            count, position = read_long(self._body, position)
            if count == 0:
                return position
            if count < 0:  # the size of the block follows
                position = read_long(self._body, position)[1]

            self._count(abs(count))
            for _ in range(abs(count)):
                if is_map:
                    position = self._skip_bytes("string", "string", position)
                position = self.skip(item, position, depth)

    def _count(self, values: int) -> None:
        self._values += values
        if self._values > self._max_values:
            raise ValueError(f"it claims more than {self._max_values} values, the limit for {len(self._body)} bytes")
