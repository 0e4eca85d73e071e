"""Finds the rows of other topics behind a topic's backlog on PostgreSQL, so that claims can take them early.

No index has the topic. So a relay reads the backlog once, by its primary key, and remembers the positions of the other
topics' rows. The search stops where a transaction may still commit a row, as a low watermark does. The known rows are
therefore the first pending rows of their keys, and sending them early keeps each key in order (O3).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import cache

from sqlalchemy import ARRAY, BigInteger, Executable, String, all_, any_, bindparam, select, union_all

from reliamq.database.autocommit import AutocommitConnection
from reliamq.outbox.claims.rows import LIMIT, Rows

__all__ = ["KNOWN_POSITIONS", "OtherTopics"]

MAX_KNOWN_ROWS = 1000
MAX_SEARCHED_ROWS = 2_000_000
"""Limits how long one statement of the search takes."""
KNOWN_POSITIONS = bindparam("known_positions", type_=ARRAY(BigInteger))


class OtherTopics:
    """The search of one relay. It must be replaced whenever the low watermarks are reset.

    Attributes:
        positions: The rows that claims take early. It is empty unless there is a backlog.
    """

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._backlogged: set[str] = set()
        self._known: list[int] = []
        self._searched_to = 0  # the search has covered all positions below this one
        self._has_backlog = False  # whether one topic has filled most of a claim since the last search
        self.positions: Sequence[int] = ()

    def record_full_claim(self, topics: Sequence[str]) -> None:
        """Record the topic of each row of a claim that has reached its limit."""
        ((topic, count),) = Counter(topics).most_common(1)
        if count > len(topics) / 2:
            self._backlogged.add(topic)
            self._has_backlog = True

    async def highest_position(self, connection: AutocommitConnection) -> int:
        """Return the position of the newest row if there is a backlog, and otherwise 0."""
        if not self._has_backlog:
            return 0
        return await connection.scalar(_highest_position(self._rows)) or 0

    async def search(self, connection: AutocommitConnection, start: int, end: int) -> None:
        """Continue the search, if there is a backlog. No row is pending below `start`, and none appears below `end`."""
        if not self._has_backlog:
            self.positions = ()
            if start >= self._searched_to:  # the backlog is gone
                self._backlogged.clear()
            return

        self._has_backlog = False
        start = max(start, self._searched_to)
        end = max(start, min(end, start + MAX_SEARCHED_ROWS))
        room = MAX_KNOWN_ROWS - len(self._known)
        topics = list(self._backlogged)
        parameters = {"topics": topics, "known_positions": self._known, "start": start, "end": end, "limit": room}
        found = await connection.execute(_search(self._rows), parameters)

        self._known = sorted(position for (position,) in found)
        self.positions = self._known
        new = [position for position in self._known if position >= start]
        self._searched_to = end if len(new) < room else max(new, default=start - 1) + 1


@cache
def _highest_position(rows: Rows) -> Executable:
    return select(rows.row.position).order_by(rows.row.position.desc()).limit(1)


@cache
def _search(rows: Rows) -> Executable:
    """Return the query for the known rows that are still in the outbox, and for the next ones."""
    position = rows.row.position
    # Parked rows count too, because they may be requeued
    others = select(position).where(rows.row.topic != all_(bindparam("topics", type_=ARRAY(String))))
    in_range = position >= bindparam("start", type_=BigInteger), position < bindparam("end", type_=BigInteger)
    new = others.where(*in_range).order_by(position).limit(LIMIT)
    return union_all(others.where(position == any_(KNOWN_POSITIONS)), new)
