"""Remembers a few of the inbox rows and completed leases on which checks have relied: the *witnesses*.

A restore loses the latest commits, so it takes the newest witnesses with it. A redelivery can insert such a row again,
but with a later expiry time. The oldest witness is in most backups, so it shows whether its table is filled again.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from reliamq.history.decision import MARGIN_SECONDS
from reliamq.history.evidence import EvidenceReader, Inbox
from reliamq.history.outcomes import PAGE
from reliamq.history.tables import Evidence
from reliamq.parts.paging import pages_of

__all__ = ["Witnesses"]

TABLES = {Evidence.INBOX: "reliamq_processed", Evidence.LEASE: "reliamq_lease"}
TOUCH_SECONDS = 0.05
"""Each duplicate that the inbox discards adds a millisecond to the expiry time of its row."""


class Witness(NamedTuple):
    """The primary key of a row, and its expiry time. Older versions store their only witness in this form too."""

    topic: str
    group: str
    message_type: str
    message_id: str
    expires_at: float


class Witnesses:
    """The witnesses in one table, during one round.

    Args:
        reader: The database.
        evidence: The table.
        stored: `Progress.witnesses`, which `verify` updates.
        count: How many of the newest rows to keep. Rows do not commit exactly in the order of their times.
    """

    def __init__(self, reader: EvidenceReader, evidence: Evidence, stored: dict[str, list[Any]], count: int) -> None:
        self._reader = reader
        self._evidence = evidence
        self._stored = stored
        self._count = count
        self._name = f"{reader.source.service or ''}/{TABLES[evidence]}"
        self._awaited_name = f"{self._name}/awaited"  # the time of the loss, followed by the oldest lost witness
        self._candidates: set[Witness] = set()
        self._windows = {(row.topic, row.group, row.message_type): row.evidence_seconds for row in reader.groups}

    @property
    def has_candidates(self) -> bool:
        """Whether a check has relied on rows that no stored witness covers yet."""
        return bool(self._candidates)

    @property
    def empty_seconds(self) -> float:
        """For how long even the oldest witness has been gone, or infinity if it is there."""
        awaited = self._stored.get(self._awaited_name)
        return math.inf if awaited is None else abs(self._now - float(awaited[0]))

    def add(self, inbox: Inbox, found: Mapping[str, float]) -> None:
        """Consider the rows that a check has just read."""
        rows = (Witness(inbox.topic, inbox.group, inbox.message_type, *row) for row in found.items())
        self._candidates.update(self._select(rows))

    async def verify(self) -> tuple[bool, bool]:
        """Return whether a witness was lost, and whether a lost one has returned. An unreadable table changes nothing.

        A witness is replaced only here, after it has outlasted the read of its successor. So no restore falls between.
        """
        names = [name for name in self._stored if name == self._name or name.startswith(f"{self._name}#")]
        expected = self._unexpired({*self._candidates, *(Witness(*self._stored[name]) for name in names)})
        entry = self._stored.get(self._awaited_name)
        awaited = self._unexpired([] if entry is None else [Witness(*entry[1:])])

        survivors = await self._find({*expected, *awaited})
        if self._reader.problem is not None:
            return False, False

        self._candidates.clear()
        for name in names:
            del self._stored[name]
        for index, witness in enumerate(self._select(set(survivors.values()))):
            self._stored[f"{self._name}#{index}" if index else self._name] = list(witness)

        has_returned = any(witness in survivors for witness in awaited)
        if has_returned or not awaited:
            self._stored.pop(self._awaited_name, None)

        oldest = min(expected, key=self._handled_at, default=None)
        if oldest is not None and oldest not in survivors and not has_returned:
            self._stored[self._awaited_name] = [self._now, *oldest]
        return any(witness not in survivors for witness in expected), has_returned

    async def _find(self, witnesses: Collection[Witness]) -> Mapping[Witness, Witness]:
        """Return the current row of each witness that still exists."""
        by_inbox = defaultdict[Inbox, list[Witness]](list)
        for witness in witnesses:
            by_inbox[Inbox(self._evidence, witness.topic, witness.group, witness.message_type)].append(witness)

        survivors = {}
        for inbox, its_witnesses in by_inbox.items():
            for page in pages_of(its_witnesses, PAGE):
                found = await self._reader.processed(*inbox, [witness.message_id for witness in page])
                for witness in page:
                    expires_at = found.get(witness.message_id, math.inf)
                    if abs(expires_at - witness.expires_at) <= TOUCH_SECONDS:
                        survivors[witness] = witness._replace(expires_at=expires_at)
        return survivors

    def _select(self, rows: Iterable[Witness]) -> Collection[Witness]:
        """Return the newest rows and the oldest one."""
        ordered = sorted(self._unexpired(rows), key=self._handled_at, reverse=True)

        # A row from before the window was shortened seems to be from the future, and must not displace newer ones
        limit = self._now + MARGIN_SECONDS
        plausible = [row for row in ordered if self._handled_at(row) <= limit]
        return dict.fromkeys([*plausible[: self._count], *ordered[:1], *ordered[-1:]])

    def _unexpired(self, rows: Iterable[Witness]) -> list[Witness]:
        limit = self._now + MARGIN_SECONDS
        return [row for row in rows if row.expires_at > limit]

    def _handled_at(self, row: Witness) -> float:
        return row.expires_at - self._windows.get(row[:3], 0.0)

    @property
    def _now(self) -> float:
        return time.monotonic() + self._reader.offset
