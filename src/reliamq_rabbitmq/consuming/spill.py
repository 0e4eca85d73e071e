"""Keeps the prefetched bodies that exceed the process's read-ahead budget in a temporary file.

RabbitMQ limits deliveries only by number, and lowering that number is not safe. A quorum queue appends returned
messages to those that were returned earlier, so a consumer that takes only some of them and then ends changes their
order. The messages in the file are unacknowledged, so the file need not survive the process.
"""

from __future__ import annotations

import logging
import tempfile
from contextlib import suppress
from dataclasses import replace
from typing import IO, NamedTuple

from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.read_ahead import buffer_account
from reliamq.spi import Message

__all__ = ["BodyStore", "SpillFile"]

logger = logging.getLogger("reliamq.rabbitmq")
MIN_SPILLED_BYTES = 1024
"""A smaller body takes less memory than the rest of its message."""


class FileRange(NamedTuple):
    """The place of a body in the file."""

    offset: int
    size: int


class SpillFile:
    """A private file without a name, which exists only while it holds a body. Ranges are reused by size class."""

    def __init__(self) -> None:
        self._file: IO[bytes] | None = None
        self._end = 0
        self._used = 0
        self._free: dict[int, list[int]] = {}  # offsets, by capacity
        self._failures = OutageLog(logger)

    def write(self, body: bytes) -> FileRange | None:
        """Store a body. If that fails, log a warning and return None."""
        file_range = self._allocate(len(body))
        try:
            file = self._seek(file_range)
            written = 0
            while written < len(body):
                written += file.write(body[written:])
        except OSError as error:
            self.free(file_range)
            self._failures.warning(
                "prefetched messages exceed the memory budget, and cannot be moved to a temporary file: %s. Set TMPDIR "
                "to a writable disk, or lower the broker setting 'prefetch' (see docs/brokers/rabbitmq.md, Memory)",
                error.strerror,
            )
            return None
        return file_range

    def read(self, file_range: FileRange) -> bytes:
        """Return a stored body, or raise OSError."""
        body = self._seek(file_range).read(file_range.size)
        if len(body) != file_range.size:
            raise OSError("the temporary file is truncated")
        return body

    def free(self, file_range: FileRange) -> None:
        self._free.setdefault(_capacity(file_range.size), []).append(file_range.offset)
        self._used -= 1
        if not self._used:
            self.close()

    def close(self) -> None:
        if self._file is not None:
            with suppress(OSError):  # its content is no longer needed
                self._file.close()
        self._file = None
        self._end = 0
        self._free.clear()

    def _allocate(self, size: int) -> FileRange:
        self._used += 1
        if offsets := self._free.get(_capacity(size)):
            return FileRange(offsets.pop(), size)

        file_range = FileRange(self._end, size)
        self._end += _capacity(size)
        return file_range

    def _seek(self, file_range: FileRange) -> IO[bytes]:
        if self._file is None:
            self._file = tempfile.TemporaryFile(buffering=0, prefix="reliamq-")  # noqa: SIM115  # see `close`
        self._file.seek(file_range.offset)
        return self._file


def _capacity(size: int) -> int:
    return 1 << (size - 1).bit_length()


class BodyStore:
    """Keeps the bodies of one partition in memory while the budget has room, and otherwise in the file."""

    def __init__(self, file: SpillFile) -> None:
        self._file = file
        self._account = buffer_account()
        self._held = 0
        self._ranges: dict[int, FileRange] = {}

    def add(self, position: int, message: Message) -> Message:
        """Return the message to keep in memory, which may lack its body. Pass that to the other methods."""
        body = message.body
        if len(body) >= MIN_SPILLED_BYTES and not self._account.room and (file_range := self._file.write(body)):
            self._ranges[position] = file_range
            message = replace(message, body=b"")

        self._held += message.size
        self._account.hold(self._held)
        return message

    def load(self, position: int, message: Message) -> Message:
        """Return a message with its body, or raise OSError."""
        file_range = self._ranges.get(position)
        return message if file_range is None else replace(message, body=self._file.read(file_range))

    def remove(self, position: int, message: Message) -> None:
        self._held -= message.size
        self._account.hold(self._held)
        if file_range := self._ranges.pop(position, None):
            self._file.free(file_range)

    def close(self) -> None:
        self._account.close()
        while self._ranges:
            self._file.free(self._ranges.popitem()[1])
