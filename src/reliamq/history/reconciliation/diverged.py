"""Lists the diverged messages of a group, and records that an operator has reviewed exactly that list."""

from __future__ import annotations

import math
import shlex
from collections.abc import Sequence
from datetime import timedelta
from hashlib import blake2b

from reliamq.history.recording.events import EventRecord, add_events
from reliamq.history.resending.commands import range_options
from reliamq.history.storage.sources import Source
from reliamq.history.tracking.decision import Verdict
from reliamq.history.tracking.reused_ids import DIVERGED, REVIEWED
from reliamq.history.tracking.sent_rows import SentRow, read_sent_rows
from reliamq.history.tracking.spool import IdSet, ReferenceList, Spool
from reliamq.stores.history_tables import Event
from reliamq.topics.tenant import id_of_tenant

__all__ = ["LIST_CHANGED", "DivergedMessages"]

LIST_CHANGED = (
    "nothing was marked, because no list of diverged messages has this checksum: the list has changed, is already "
    "reviewed, or cannot be read"
)


class DivergedMessages:
    """The diverged messages of one group on one topic.

    Attributes:
        references: Those that are not reviewed.
        reviewed: The number of the others.
    """

    def __init__(self, spool: Spool, tenant: str | None, topic: str, group: str) -> None:
        self.references = ReferenceList(spool)
        self.reviewed = 0
        self._tenant = tenant
        self._topic = topic
        self._group = group
        self._rows = IdSet(spool)
        self._first_sent_at = math.inf
        self._last_sent_at = -math.inf

    def __len__(self) -> int:
        return len(self.references)

    def add(self, rows: Sequence[SentRow], verdicts: Sequence[Verdict]) -> None:
        """Add those of the rows whose verdict is diverged."""
        diverged = [row for row, verdict in zip(rows, verdicts, strict=True) if verdict in DIVERGED]
        self.references.extend(row.reference for row in diverged)
        self.reviewed += verdicts.count(REVIEWED)

        for row in diverged:
            self._rows.add(_identify(row))
            self._first_sent_at = min(self._first_sent_at, row.sent_at)
            self._last_sent_at = max(self._last_sent_at, row.sent_at)

    def checksum(self) -> str:
        """Return a value that changes with the list, so that a review covers no message that the operator never saw."""
        digest = blake2b(ascii((self._tenant, self._topic, self._group)).encode(), digest_size=6)
        for page in self._rows.pages():
            digest.update("".join(page).encode())
        return digest.hexdigest()

    def review_command(self) -> str | None:
        """Return the command line that marks the list as reviewed, or None if it is empty."""
        if not self:
            return None

        words = ["reliamq", "reconcile", *range_options(self._first_sent_at, self._last_sent_at)]
        if self._tenant is not None:
            words += ["--tenant", self._tenant]
        return shlex.join([*words, "--mark-reviewed", self.checksum()])

    async def mark_reviewed(self, outbox: Source, keep: timedelta) -> None:
        """Store an event next to each sent row. After an error of `add_events`, a part of the list may be marked."""
        end = math.nextafter(self._last_sent_at, math.inf)
        async for rows in read_sent_rows(outbox, self._first_sent_at, end, with_creation_time=False):
            listed = self._rows.intersection([_identify(row) for row in rows])
            await add_events(outbox, [self._review_of(row, keep) for row in rows if _identify(row) in listed])

    def _review_of(self, row: SentRow, keep: timedelta) -> EventRecord:
        broker_id = row.message_id if self._tenant is None else id_of_tenant(self._tenant, row.message_id)
        return EventRecord(Event.REVIEWED, row.topic, self._group, broker_id, row.type, keep, detail=repr(row.sent_at))


def _identify(row: SentRow) -> str:
    return repr((row.position, row.sent_at))  # a restored database reuses both positions and derived ids
