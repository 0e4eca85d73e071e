"""Lists, replays, requeues and drops the failed messages of an application.

A message fails in one of two places: a consumer group moves it to the dead-letter queue, or the relay parks it in the
outbox after the broker has rejected every attempt. Other applications may share the broker and the database, so this
module also decides which failed messages are the application's own.

Page sizes, timeouts and confirmation prompts belong to the callers: the command line, the dashboard and the Django
admin.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from reliamq.app import Internals, Reliamq, databases_of
from reliamq.parts.identity import qualified_id
from reliamq.parts.paging import pages_of
from reliamq.spi import DeadLetterRecord, Message, ParkedRow

if TYPE_CHECKING:  # loads SQLAlchemy
    from reliamq.outbox.parked import ParkedRows, Selection

__all__ = ["DeadLetterMatches", "DeadLetterQueue", "ParkedMessages", "ProgressCallback"]

ProgressCallback = Callable[[int], None]
"""Receives the total number of messages processed so far."""
QueryWrapper = Callable[[Awaitable[int]], Awaitable[int]]
"""Awaits one database statement, for example under a timeout."""

UNLIMITED = 1_000_000
"""The most dead letters that a search returns by default. A search with this limit scans the whole queue."""


@dataclass(frozen=True, slots=True)
class DeadLetterMatches:
    """The result of a search in the dead-letter queue.

    Attributes:
        records: The matching dead letters of the application.
        skipped: How many other dead letters the search read, by topic and group.
    """

    records: Sequence[DeadLetterRecord]
    skipped: Counter[tuple[str, str]]


class DeadLetterQueue:
    """The dead letters of an application's topics and consumer groups.

    Args:
        app: The application. It does not have to be open.
        topic: Only this topic, even if the application does not declare it.
        group: Only this group, even if the application does not declare it on its topics.
    """

    def __init__(self, app: Reliamq, *, topic: str | None = None, group: str | None = None) -> None:
        self._app = app
        self._topic = topic
        self._group = group
        self._groups_by_topic = {spec.name: {declared.name for declared in spec.groups} for spec in app.specs()}

    async def scan(self) -> AsyncGenerator[Sequence[DeadLetterRecord]]:
        """Yield all dead letters in pages, in any order. A message that failed twice may appear twice."""
        async with (
            self._app.dead_letters() as queue,
            aclosing(queue.scan(topic=self._topic, group=self._group)) as pages,
        ):
            async for page in pages:
                yield [record for record in page if self._owns(record)]

    async def oldest(self, limit: int = UNLIMITED) -> DeadLetterMatches:
        """Return up to `limit` dead letters, oldest first."""
        async with self._app.dead_letters() as queue:
            if limit == UNLIMITED:  # a scan is the fastest way to read very many
                pages = queue.scan(topic=self._topic, group=self._group)
                records = _latest_per_message([record async for page in pages for record in page])
            else:
                fetch = partial(queue.list, topic=self._topic, group=self._group)
                records = await _fetch_enough(fetch, self._owns, limit)

        return self._split(records, limit)

    async def find(self, message_ids: Iterable[str]) -> DeadLetterMatches:
        """Return the dead letters of these messages: one for each group in which a message failed."""
        records: list[DeadLetterRecord] = []
        async with self._app.dead_letters() as queue:
            for message_id in dict.fromkeys(message_ids):
                records += filter(self._matches_filters, await queue.show(message_id))

        return self._split(records, UNLIMITED)

    async def replay(
        self,
        records: Sequence[DeadLetterRecord],
        *,
        together: bool = False,
        progress: ProgressCallback | None = None,
        to_group: str | None = None,
        allow_repeats: bool = False,
    ) -> int:
        """Redeliver messages to the groups in which they failed, and return how many (C5).

        This is the only method that opens the application, so the others work even if the broker fails its audit.

        Args:
            records: The dead letters, in the order of their replay.
            together: Replay different keys concurrently. Each key stays in order.
            progress: Called as the broker confirms messages.
            to_group: The group that receives the messages instead.
            allow_repeats: Also replay the messages that could take effect twice.
        """
        app = self._app
        async with nullcontext() if app.is_open else app, app.dead_letters() as queue:
            return await queue.replay(
                records, together=together, progress=progress, to_group=to_group, allow_repeats=allow_repeats
            )

    async def drop(self, records: Sequence[DeadLetterRecord], *, progress: ProgressCallback | None = None) -> int:
        """Delete dead letters permanently, and return how many still existed."""
        async with self._app.dead_letters() as queue:
            return await queue.drop(records, progress=progress)

    def _matches_filters(self, record: DeadLetterRecord) -> bool:
        return self._topic in (None, record.message.topic) and self._group in (None, record.group)

    def _owns(self, record: DeadLetterRecord) -> bool:
        """Return whether the application declares the topic and group of a record, or the filters name them."""
        groups = self._groups_by_topic.get(record.message.topic)
        if groups is None:
            return self._topic is not None
        return self._group is not None or record.group in groups

    def _split(self, records: Sequence[DeadLetterRecord], limit: int) -> DeadLetterMatches:
        own = [record for record in records if self._owns(record)]
        skipped = Counter((record.message.topic, record.group) for record in records if not self._owns(record))
        return DeadLetterMatches(own[:limit], skipped)


class ParkedMessages:
    """The parked rows of one outbox.

    Args:
        app: The application. It does not have to be open.
        tenant: The tenant that owns the outbox, if the application has tenants.
    """

    def __init__(self, app: Reliamq, tenant: str | None = None) -> None:
        self._app = app
        self._tenant = tenant

    async def oldest(self, limit: int, *, own_topics_only: bool = False) -> Sequence[ParkedRow]:
        """Return up to `limit` rows, oldest first. By default, the rows of other applications are included.

        On a topic with a claim check, a large body is omitted. `find` returns it.
        """

        def is_wanted(parked: ParkedRow) -> bool:
            return not own_topics_only or parked.row.message.topic in self._app.topics

        large_topics = [topic.name for topic in self._app.topics.values() if topic.codec.has_downloads]
        async with self._open_rows() as table:
            rows = await _fetch_enough(partial(table.oldest, large_topics=large_topics), is_wanted, limit)

        return [parked for parked in rows if is_wanted(parked)][:limit]

    async def find(self, message_id: str) -> Sequence[ParkedRow]:
        """Return the rows with this message id, in all topics."""
        async with self._open_rows() as rows:
            return await rows.load(message_id)

    async def requeue(
        self, messages: Iterable[Message], *, progress: ProgressCallback | None = None, wrap: QueryWrapper | None = None
    ) -> int:
        """Return messages to the relay with a fresh attempt count, and return how many were still parked."""
        async with self._app.outbox_store(tenant=self._tenant) as store:
            return await _apply_in_pages(store.requeue, messages, progress, wrap)

    async def drop(
        self, messages: Iterable[Message], *, progress: ProgressCallback | None = None, wrap: QueryWrapper | None = None
    ) -> int:
        """Delete messages permanently, and return how many were still parked."""
        async with self._app.outbox_store(tenant=self._tenant) as store:
            return await _apply_in_pages(store.purge, messages, progress, wrap)

    # --- Bulk changes, which do not load the rows into memory ---

    async def select(self, message_ids: Sequence[str] | None) -> tuple[Selection, Counter[str]]:
        """Count the rows that a bulk change would affect.

        Args:
            message_ids: The ids, in any topic. None selects all rows of the application's topics.

        Returns:
            The selection, and the number of rows that it leaves out for each topic of another application.
        """
        async with self._open_rows() as rows:
            selection = await rows.summarize(message_ids)

        skipped = Counter[str]()
        if message_ids is None:
            for topic in sorted(selection.counts.keys() - self._app.topics.keys()):
                skipped[topic] = selection.counts.pop(topic)
        return selection, skipped

    async def requeue_selected(self, message_ids: Sequence[str] | None, selection: Selection) -> int:
        """Requeue the rows for which `select(message_ids)` returned `selection`, and return how many."""
        async with self._app.outbox_store(tenant=self._tenant) as store:
            return await store.requeue(message_ids, topics=list(selection.counts))

    async def drop_selected(self, message_ids: Sequence[str] | None, selection: Selection) -> int:
        """Delete the rows for which `select(message_ids)` returned `selection`, and return how many.

        Rows that were parked after the selection are kept, because the user has not confirmed their deletion.
        """
        async with databases_of(self._app) as databases:
            await Internals(self._app).environment.check_outbox(databases, self._tenant)

        async with self._open_rows() as rows:
            return await rows.purge(message_ids, list(selection.counts), selection.latest)

    @asynccontextmanager
    async def _open_rows(self) -> AsyncIterator[ParkedRows]:
        from reliamq.outbox.parked import ParkedRows

        async with databases_of(self._app) as databases:
            engine = await databases.engine(self._tenant)
            yield ParkedRows(engine, self._app.settings.tables)


async def _fetch_enough[T](
    fetch: Callable[..., Awaitable[Sequence[T]]], is_wanted: Callable[[T], bool], count: int
) -> Sequence[T]:
    """Call `fetch(limit=...)` with a growing limit, until it returns `count` wanted items or runs out of items."""
    limit = count
    while True:
        items = await fetch(limit=limit)
        if len(items) < limit or sum(map(is_wanted, items)) >= count:
            return items
        limit *= 10


def _latest_per_message(records: Iterable[DeadLetterRecord]) -> Sequence[DeadLetterRecord]:
    """Keep only the latest failure of each message in each group, and sort the result oldest first."""
    latest = {}
    for record in sorted(records, key=lambda record: record.died_at):
        message = record.message
        # Source and time are part of the identity, because external producers may reuse an id
        latest[message.topic, record.group, qualified_id(message), message.source, message.time] = record

    return sorted(latest.values(), key=lambda record: record.died_at)


async def _apply_in_pages(
    change: Callable[..., Awaitable[int]],
    messages: Iterable[Message],
    progress: ProgressCallback | None,
    wrap: QueryWrapper | None,
) -> int:
    """Call `change(ids, topics=...)` for each page of messages, and return the number of changed rows."""
    ids_by_topic: dict[str, list[str]] = {}  # an id is unique only within its topic
    for message in messages:
        ids_by_topic.setdefault(message.topic, []).append(message.id)

    changed = 0
    processed = 0
    for topic, ids in ids_by_topic.items():
        for page in pages_of(ids):
            query = change(page, topics=[topic])
            changed += await (query if wrap is None else wrap(query))
            processed += len(page)
            if progress is not None:
                progress(processed)

    return changed
