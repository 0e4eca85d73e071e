"""Proves losses in a backlog that the broker only counts, as RabbitMQ does.

If 500 messages are either pending or lost, and the backlog holds 480, then 20 are lost, although their ids are unknown.
"""

from __future__ import annotations

from collections.abc import Sequence

from reliamq.history.tracking.decision import PENDING_OR_LOST, RECORDED_RETRY, UNLISTED_RETRIES, Verdict
from reliamq.history.tracking.sent_rows import SentRow
from reliamq.history.tracking.spool import IdSet, ReferenceList, Spool

__all__ = ["UnlistedMessages"]


class UnlistedMessages:
    """The messages of one group that may be in the part of its backlog that the broker has not listed.

    Attributes:
        count: Their number, without the following.
        recorded_retries: Those that were put into a non-blocking retry which is not due yet.
        possible_retries: Those that are lost, unless they are in such a retry without a record of it.
    """

    def __init__(self, spool: Spool) -> None:
        self.count = 0
        self.recorded_retries = ReferenceList(spool)
        self.possible_retries = ReferenceList(spool)
        self._ids = IdSet(spool)  # a set, because one copy in the backlog accounts for all rows of an id

    def add(self, rows: Sequence[SentRow], verdicts: Sequence[Verdict]) -> None:
        """Add those of the rows whose verdict is unlisted."""
        for row, verdict in zip(rows, verdicts, strict=True):
            self.count += verdict.is_unlisted
            if verdict is PENDING_OR_LOST:
                self._ids.add(row.message_id)
            elif verdict is RECORDED_RETRY:
                self.recorded_retries.extend([row.reference])
            elif verdict is UNLISTED_RETRIES:
                self.possible_retries.extend([row.reference])

    def lost(self, max_unlisted: int | None) -> int:
        """Return how many are certainly lost, given the most that the backlog can hold."""
        return 0 if max_unlisted is None else max(0, len(self._ids) - max_unlisted)
