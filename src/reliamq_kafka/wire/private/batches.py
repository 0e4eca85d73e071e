"""Decodes record batches, also those with header names that are not UTF-8 and those that expand enormously.

The protocol requires UTF-8, but brokers do not check it, and clients in C or Go can write any bytes. aiokafka raises an
error each time it reaches such a record. The rest of the batch is therefore read with aiokafka's slower pure-Python
classes, whose decoding can be overridden.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, Self, SupportsIndex

from aiokafka.errors import CorruptRecordException
from aiokafka.record.default_records import _DefaultRecordBatchPy
from aiokafka.record.memory_records import _MemoryRecordsPy
from aiokafka.record.util import decode_varint

__all__ = ["BoundedBatches", "batches_in"]

FIRST_FORMAT_WITH_HEADERS = 2
MAGIC_POSITION = 16
"""The position of the magic byte, which holds the format version, in a record batch."""


def batches_in(data: bytes) -> Iterator[Any]:
    """Yield the record batches in fetched data. They tolerate header names that are not valid UTF-8."""
    batches = _Batches(data)
    while batches.has_next():
        yield batches.next_batch()


class _Batches(_MemoryRecordsPy):  # type: ignore[misc]  # the client has no types
    def next_batch(self) -> Any:
        raw = self._next_slice
        batch = super().next_batch()
        return batch if raw is None or raw[MAGIC_POSITION] < FIRST_FORMAT_WITH_HEADERS else _ReadableBatch(batch, raw)


class _ReadableBatch:
    """Wraps a record batch, and falls back to lenient decoding at a header name that is not valid UTF-8."""

    def __init__(self, batch: Any, raw: memoryview) -> None:
        self._batch = batch
        self._raw = raw

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batch, name)

    def __next__(self) -> Any:
        return next(self._batch)

    def __iter__(self) -> Iterator[Any]:
        read = 0
        try:
            for record in self._batch:
                read += 1
                yield record
        except (UnicodeDecodeError, CorruptRecordException) as error:
            if not isinstance(error, UnicodeDecodeError) and not isinstance(error.__cause__, UnicodeDecodeError):
                raise
            yield from _LenientBatch(self._raw).after(read)


class _LenientBatch(_DefaultRecordBatchPy):  # type: ignore[misc]  # the client has no types
    _pos: int

    def after(self, count: int) -> Self:
        """Skip the first `count` records, and return this batch."""
        self._maybe_uncompress()

        # Skip by the length prefixes, because decoding the records could take seconds.
        for _ in range(count):
            length, start = decode_varint(self._buffer, self._pos)
            self._pos = start + length
        self._next_record_index = count
        return self

    def _maybe_uncompress(self) -> None:
        super()._maybe_uncompress()
        self._buffer: bytearray = _LenientBytes(self._buffer)


class _LenientBytes(bytearray):
    """Bytes that always decode: invalid sequences become backslash escapes."""

    def __getitem__(self, index: SupportsIndex | slice) -> Any:
        found = super().__getitem__(index)
        return _LenientBytes(found) if isinstance(found, bytearray) else found

    def decode(self, encoding: str = "utf-8", errors: str = "") -> str:
        return super().decode(encoding, "backslashreplace")


# --- compressed batches -----------------------------------------------------------------------------------------------

MAX_DECOMPRESSED_BYTES = 16 * 1024 * 1024
"""After this many decompressed bytes of one partition, the rest of a fetch response is left for the next fetch."""


class BoundedBatches(_Batches):
    """Ends early if compressed batches expand too much. A fetch limits only the compressed size."""

    def __init__(self, data: bytes, limit: float = math.inf) -> None:
        super().__init__(data)
        self.limit = min(limit, MAX_DECOMPRESSED_BYTES)
        self.decompressed_bytes = 0

    def has_next(self) -> bool:
        return self.decompressed_bytes < self.limit and bool(super().has_next())

    def next_batch(self) -> Any:
        batch = super().next_batch()
        return _MeasuredBatch(batch, self) if isinstance(batch, _ReadableBatch) and batch.compression_type else batch


class _MeasuredBatch:
    """Wraps a compressed batch, and adds the size of its values to `owner` while they are read."""

    def __init__(self, batch: _ReadableBatch, owner: BoundedBatches) -> None:
        self._batch = batch
        self.owner = owner

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batch, name)

    def __next__(self) -> Any:
        return next(self._batch)

    def __iter__(self) -> Iterator[Any]:
        for record in self._batch:
            self.owner.decompressed_bytes += len(record.value or b"")
            yield record
