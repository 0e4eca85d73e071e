"""Three PostgreSQL tables as a `reliamq.logkit.Log`."""

import asyncio
import json
from collections.abc import AsyncGenerator, Awaitable, Hashable, Mapping, Sequence
from operator import itemgetter
from typing import Any

import asyncpg

from reliamq.logkit import Extent, Note, Record, Refused
from reliamq.logkit.history import History
from reliamq.parts.paging import PAGE
from reliamq.runtime.combiner import Combiner
from reliamq.runtime.tasks import gather_all
from reliamq.spi import BrokerUnavailable, RejectionReason
from reliamq_postgresql import audit, statements
from reliamq_postgresql.notifications import Notifier
from reliamq_postgresql.pool import CommitInDoubt, Pool, Replication
from reliamq_postgresql.queries import Queries
from reliamq_postgresql.reading import Reader
from reliamq_postgresql.settings import PostgresqlSettings

TRIM_BATCH_SIZE = 5_000  # keeps transactions short
PERIODIC_NOTES = ("group.", "checkpoint.", "metadata.")
"""The prefixes of the notes that even an idle process replaces."""
MESSAGE_NOTES = ("retry.", "dead.")
"""The prefixes of the notes that hold a whole message."""


class PostgresqlLog:
    """See `reliamq.logkit.Log`. The arguments are those of `Pool`."""

    atomic = True
    largest = 64 * 2**20

    def __init__(self, url: str, dsns: Sequence[str], settings: PostgresqlSettings, replication: Replication) -> None:
        self._pool = Pool(url, dsns, settings, replication)
        self._notifier = Notifier(self._pool)
        self._queries = Queries(self._pool)
        self._trimming = asyncio.Lock()  # all topics are trimmed at the same time, and must not fill the pool
        self._inspections = Combiner(self._inspect)
        self._replacements = Combiner(self._replace_unlocked)
        self.fast_paths = Reader(self, self._pool, self._notifier, self._queries)
        self.history = History(lambda: self._pool.connects)

    async def connect(self, count: int) -> None:
        """Grow the pool to this many connections, or to its maximum, and keep them open."""
        self._pool.keep(count)
        await gather_all(self._pool.run("SELECT 1") for _ in range(count))

    async def create(self, topics: Sequence[str]) -> None:
        if (await self._pool.run(statements.COUNT_MISSING_TABLES))[0][0]:
            from reliamq_postgresql.tables import script  # imported late, because it loads SQLAlchemy

            await self._pool.run(script())

    async def inspect(self, topic: str) -> Mapping[str, Mapping[str, object]]:
        rows = await self._inspections.call(None, topic)
        return {f"server {self._pool.url}": audit.server_values(rows[0])}

    async def _inspect(self, _: None, topics: Sequence[str]) -> list[Any]:
        return await self._pool.run(audit.VALUES) * len(topics)

    async def append(self, topic: str, records: Sequence[Record]) -> Sequence[int | Exception]:
        partitions = [record.share for record in records]

        counts = dict.fromkeys(sorted(partitions), 0)
        successors = [0] * len(records)  # for each record, how many records of the same partition follow it
        for index in reversed(range(len(records))):
            successors[index] = counts[partitions[index]]
            counts[partitions[index]] += 1

        columns = zip(*[(record.key, json.dumps(record.attributes), record.body) for record in records], strict=True)
        values = (topic, list(counts), list(counts.values()), partitions, successors, *columns)
        try:
            rows = await self._pool.run(statements.APPEND, *values, durable=True, urgent=True)
        except CommitInDoubt as error:
            return [error] * len(records)
        except BrokerUnavailable as error:
            is_full = isinstance(error.__cause__, asyncpg.DiskFullError)
            reason = RejectionReason.STORAGE_FULL if is_full else RejectionReason.UNAVAILABLE
            return [Refused(reason, str(error))] * len(records)

        ends = {row[0]: row[1] for row in rows}
        self._notifier.notify(topic, ends)
        return [ends[partition] - following for partition, following in zip(partitions, successors, strict=True)]

    async def read(self, topic: str, share: int, after: int) -> Sequence[Record]:
        return await self.fast_paths.read(topic, share, after, None, None)

    async def measure(self, topic: str, share: int, after: int) -> Extent:
        return (await self.fast_paths.measure(topic, [(share, after)]))[0]

    async def trim(self, topic: str, share: int, position: int, stored_before: float) -> None:
        last = min(position, int(stored_before * 1e6))
        removed = TRIM_BATCH_SIZE
        while removed == TRIM_BATCH_SIZE:
            async with self._trimming:
                ((removed,),) = await self._pool.run(statements.TRIM, topic, share, last, TRIM_BATCH_SIZE)

    async def notes(self, pattern: str, limit: int) -> Sequence[Note]:
        request = (*_pattern_arguments(pattern), limit)
        # Every partition regularly asks for its due retries, and usually has none. The counts share a statement.
        if pattern.startswith("retry.") and not await _unless_missing(self._count(pattern, 1), 0):
            return ()

        results = await _unless_missing(self._queries.combined(statements.NOTES, [request], _kind_of(pattern)), ())
        return [Note(*row) for rows in results for row in sorted(rows, key=itemgetter(2))]

    async def scan_notes(self, pattern: str) -> AsyncGenerator[Sequence[Note]]:
        arguments = _pattern_arguments(pattern)
        after = ""
        while rows := await _unless_missing(self._queries.run(statements.NOTES_AFTER, *arguments, after, PAGE), []):
            yield [Note(*row) for row in rows]
            if len(rows) < PAGE:  # otherwise the scan would follow new notes forever
                return
            after = rows[-1][0]

    async def notes_at(self, places: Sequence[str]) -> Sequence[Note]:
        if not places:
            return ()

        requests = [(place,) for place in dict.fromkeys(places)]
        results = await _unless_missing(self._queries.combined(statements.NOTES_AT, requests, _kind_of(places[0])), ())
        return [Note(*row) for rows in results for row in rows]

    async def count(self, pattern: str) -> int:
        return await self._count(pattern, None)

    async def _count(self, pattern: str, limit: int | None) -> int:
        (rows,) = await self._queries.combined(statements.COUNT, [(*_pattern_arguments(pattern), limit)], limit)
        return int(rows[0][0])

    async def write(self, notes: Sequence[Note]) -> Sequence[int | None]:
        is_periodic = len(notes) == 1 and notes[0].place.startswith(PERIODIC_NOTES)
        if is_periodic and notes[0].revision and notes[0].content:
            ((revision, was_current, *_),) = await self._replacements.call(None, notes[0])
            if revision is not None or not was_current:
                return [revision]

        # A commit of progress is urgent unless it only records that time has passed
        is_urgent = not is_periodic and self.fast_paths.is_active
        rows = await self._pool.run(statements.WRITE, *_columns(notes), durable=True, urgent=is_urgent)
        revisions = {row[0]: row[1] for row in rows}
        return [revisions.get(note.place) for note in notes]

    async def _replace_unlocked(self, _: None, notes: Sequence[Note]) -> list[Any]:
        return await self._pool.run(statements.REPLACE_UNLOCKED, *_columns(notes), durable=True)

    async def aclose(self) -> None:
        for part in (self.fast_paths, self._queries, self._inspections, self._replacements):
            await part.aclose()
        await self._notifier.aclose()
        await self._pool.aclose()


async def _unless_missing[T](query: Awaitable[T], empty: T) -> T:
    """Return the result of a query, or `empty` if the tables do not exist yet."""
    try:
        return await query
    except BrokerUnavailable as error:
        if isinstance(error.__cause__, asyncpg.UndefinedTableError):
            return empty
        raise


def _kind_of(pattern: str) -> Hashable:
    """Return the kind for `Queries.combined`. Large notes share no statement, so that its result stays small."""
    return object() if pattern.startswith(MESSAGE_NOTES) else pattern.partition(".")[0]


def _columns(notes: Sequence[Note]) -> tuple[list[str], list[bytes], list[int | None]]:
    return [note.place for note in notes], [note.content for note in notes], [note.revision for note in notes]


def _pattern_arguments(pattern: str) -> tuple[str, str, str]:
    """Return the range of keys that can match a pattern, for the index scan, and the pattern for `LIKE`."""
    first, star, _ = pattern.partition("*")
    return first, first + ("\x7f" if star else ""), pattern.replace("_", r"\_").replace("*", "%")
