"""An optional contract that lets operators work with very large dead-letter queues."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Protocol, runtime_checkable

from reliamq.spi.contracts import DeadLetterRecord

__all__ = ["PagedDeadLetters"]


@runtime_checkable
class PagedDeadLetters(Protocol):
    """A `DeadLetters` that reads and deletes in pages. Without this protocol, reliamq reads everything with `find`."""

    def scan(self, *, topic: str | None = None, group: str | None = None) -> AsyncGenerator[Sequence[DeadLetterRecord]]:
        """Yield the matching dead letters in any order, in non-empty pages of up to 500 (C5).

        Other callers may scan, add and remove concurrently. A dead letter that exists throughout the scan is yielded,
        and one that was removed before the scan is not. An older dead letter of the same message and group may be
        yielded in addition to the newest. The first page must not wait for the rest, and memory may hold only a few
        pages and the identifiers of the dead letters.

        If the generator is closed or cancelled, nothing has changed, and the scan has released its resources.

        Raises:
            BrokerUnavailable: The broker cannot be reached.
        """
        ...

    async def remove(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] = ...) -> int:
        """Delete any number of dead letters in linear time, as `DeadLetters.remove` does.

        After an error or a cancellation, some of the dead letters may have been deleted.

        Args:
            records: The dead letters.
            progress: Called after each page with the number of records in that page, whether they existed or not.
        """
        ...
