"""An optional contract for stores of dead letters, which lets people work with very many dead letters."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Protocol, runtime_checkable

from reliamq.spi.contracts import DeadLetterRecord

__all__ = ["PagedDeadLetters"]


@runtime_checkable
class PagedDeadLetters(Protocol):
    """A `DeadLetters` that reads and removes page by page.  Without it, reliamq reads all through `find`."""

    def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord], None]:
        """Yield the dead letters that match, in any order, in pages of up to 500.  No page is empty (C5).

        Others may scan, add and remove meanwhile.  A dead letter that exists all the time is yielded, and one that was
        removed before the scan is not.  An older dead letter of the same message and group may come beside the newest.
        The first page must not wait for the rest, and memory holds only some pages and the names of the dead letters.
        Raises BrokerUnavailable.  Closed or cancelled: nothing has changed, and the scan holds nothing any more.
        """
        ...

    async def remove(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] = ...) -> int:
        """Remove any number of dead letters, as `DeadLetters.remove` does, in a time linear in their number.

        progress: is called after each page with the number of records in that page, whether they existed or not.
        After an error or a cancellation, some of the dead letters may be removed.
        """
        ...
