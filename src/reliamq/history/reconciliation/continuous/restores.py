"""Detects that a database has gone back in time, and withdraws the results that have relied on it.

A restore takes several steps, between which rounds keep running. So each step that shows withdraws the results again:
the loss of a canary, its return, and the return of the rows that describe the handlers. The application's own database
is watched too, because its progress may be restored before its inbox, or be overwritten by a running round. A loss
that a worker or a relay has noticed withdraws the results as well, also if it is a broker's.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import replace

from reliamq.durability.canaries import Canaries, DatabaseCanaries
from reliamq.history.reconciliation.continuous.noticed import NoticedLosses
from reliamq.history.reconciliation.continuous.progress import ReconciliationProgress, Segment
from reliamq.history.tracking.reader import ServiceReader
from reliamq.parts.data_loss import REPAIR_COMMAND
from reliamq.settings import Settings

__all__ = ["RestoreDetector"]

logger = logging.getLogger("reliamq.history")

CURSOR = "restore"
"""The name of the cursor for the time before which the results are withdrawn, and not yet renewed."""
LOSS = "loss"
"""The name of the cursor for the time up to which messages had been checked when a loss last showed."""
PRESUME_SECONDS = 3600.0
MAX_PRESUMED_REPAIRS = 3
MERGED_ROWS = 2000
"""Withdrawn segments are merged up to this size, because each check and each repair has a fixed cost."""
NEWEST_CANARIES = 24
"""Shared by all databases, so that the progress stays small."""
EMPTY_ROUNDS = 20
MIN_EMPTY_SECONDS = 15.0
"""How long repairs wait for an inbox without old rows. It may not be filled yet, or its backup may be older."""


class RestoreDetector:
    """Watches the databases that concern one outbox, during one round.

    Args:
        settings: The application's settings.
        progress: The state of the outbox, which has the canaries.

    Attributes:
        has_withdrawn: Whether this round has withdrawn the results.
    """

    def __init__(self, settings: Settings, progress: ReconciliationProgress) -> None:
        self.has_withdrawn = False
        self._settings = settings
        self._progress = progress
        self._empty_seconds = max(MIN_EMPTY_SECONDS, EMPTY_ROUNDS * settings.reconcile.every.total_seconds())
        self._databases: list[DatabaseCanaries] = []
        self._is_in_doubt = False

    async def start(self, readers: Collection[ServiceReader], noticed: NoticedLosses) -> None:
        """Withdraw the results if a database has changed since the last round, and take canaries from now on."""
        count = max(1, NEWEST_CANARIES // len(readers))
        self._databases = [
            DatabaseCanaries(reader, reader.source.service, self._progress.canaries, count) for reader in readers
        ]

        await self._verify()
        if await noticed.read() or self._is_in_doubt:
            self.withdraw()

    async def finish(self, checked: Collection[float], noticed: NoticedLosses) -> None:
        """Withdraw the results that the canaries do not support. `checked` are the starts of this round's segments."""
        if any(segment.size and segment.start in checked for segment in self._progress.segments):
            await self._verify()
        if await noticed.read() or self._is_in_doubt:
            self.withdraw()

        if any(table.has_candidates for table in self._tables):  # their database has become unreadable
            segments = self._progress.segments
            self._progress.segments = [
                segment.withdrawn() if segment.start in checked else segment for segment in segments
            ]

    @property
    def is_settled(self) -> bool:
        """False while the results do not show the whole extent of a loss."""
        return CURSOR not in self._progress.cursors

    # --- renewing the results --------------------------------------------------------------------------------------

    def withdraw(self) -> None:
        """Count all messages as unknown until they are checked again. Missing ones stay missing."""
        progress = self._progress
        progress.segments = [replace(segment.withdrawn(), repairs=0, repair_after=0.0) for segment in progress.segments]
        progress.merge_up_to(MERGED_ROWS)
        progress.cursors[CURSOR] = progress.checked_until
        self.has_withdrawn = True
        self._is_in_doubt = False

    def next_withdrawn(self) -> Segment | None:
        """Return the newest segment whose result is withdrawn, which the caller must check completely, or None."""
        cursors = self._progress.cursors
        if CURSOR not in cursors or self._is_unreadable:
            return None

        cursor = cursors.pop(CURSOR)
        segment = next((segment for segment in reversed(self._progress.segments) if segment.start < cursor), None)
        if segment is not None and segment is not self._progress.segments[0]:
            cursors[CURSOR] = segment.start
        return segment

    # --- repairs ---------------------------------------------------------------------------------------------------

    def repairable(self) -> list[Segment]:
        """Return the segments that may be repaired. To keep the order, none may until the start of a loss is found."""
        cursor = self._progress.cursors.get(CURSOR)
        renewed = [segment for segment in self._progress.segments if segment.size and segment.start >= (cursor or 0)]
        is_start_unknown = cursor is not None and bool(renewed) and renewed[0].missing > 0
        return [] if is_start_unknown or self._may_be_empty else renewed

    def note_loss(self) -> None:
        """Remember that a database or the broker has certainly lost something."""
        self._progress.cursors[LOSS] = self._progress.checked_until

    def presumes_loss(self, segment: Segment) -> bool:
        """Return whether a repair also sends the messages that may be among the retries that the broker cannot list.

        Those retries may be waiting for a lost message, as a reply waits for the start of its saga. They would then
        prevent its repair until they are dead letters. The inbox discards a needless copy.
        """
        lost_until = self._progress.cursors.get(LOSS, 0.0)
        is_recent = self._progress.checked_until - lost_until < PRESUME_SECONDS
        return is_recent and segment.is_open and segment.start <= lost_until and segment.repairs < MAX_PRESUMED_REPAIRS

    async def allows_repair(self) -> bool:
        """Return whether a check that has just ended is still valid. An unfilled inbox discards no duplicates."""
        await self._verify()
        return not (self._is_in_doubt or self._is_unreadable)

    # --- databases -------------------------------------------------------------------------------------------------

    async def _verify(self) -> None:
        for database in self._databases:
            has_lost, is_in_doubt = await database.verify()
            self._is_in_doubt |= is_in_doubt
            if has_lost:
                self.note_loss()
                text = "the database of %s has lost data; checking all sent rows again; %s"
                logger.error(text, database.reader.name, self._advice())

    def _advice(self) -> str:
        manual = f"once the restore has ended, run '{REPAIR_COMMAND}'"
        if not self._settings.reconcile.repair:
            return manual
        if self._may_be_empty:
            return f"old inbox rows are gone too, so repairs wait up to {self._empty_seconds:g} s for them; {manual}"
        return "missing messages will be republished"

    @property
    def _tables(self) -> list[Canaries]:
        return [table for database in self._databases for table in database.tables.values()]

    @property
    def _may_be_empty(self) -> bool:
        return any(table.empty_seconds < self._empty_seconds for table in self._tables)

    @property
    def _is_unreadable(self) -> bool:
        return any(database.reader.problem is not None for database in self._databases)
