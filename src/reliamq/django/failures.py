"""Reads and changes parked rows and dead letters for the admin's pages, within a time limit."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Generic, TypeVar

import anyio

from reliamq.app import Reliamq
from reliamq.cli.failures import what_failed
from reliamq.django.project import app
from reliamq.spi import DeadLetterRecord, Message, ParkedRow, TopicSpec
from reliamq.topics import Topic

__all__ = ["MOST", "Entry", "Failed", "answer_of"]
__all__ += ["dead_letters", "drop_dead_letters", "drop_parked", "parked", "replay", "requeue"]

T = TypeVar("T")
MOST = 100
"""How many entries a page has.  One more is read, to know whether there are more."""
PATIENCE_SECONDS = 15.0
"""It is less than the 30 s after which web servers usually give a request up."""


class Failed(Exception):
    """The broker or the database did not do what it was asked.  The text says why, and has no secrets."""


@dataclass(frozen=True, slots=True)
class Entry(Generic[T]):
    """A parked row or a dead letter, as a page shows it.  group, traceback: empty for a parked row."""

    record: T
    message: Message
    attempts: int
    since: datetime
    reason: str
    group: str = ""
    traceback: str = ""

    @property
    def key(self) -> str:
        """The text by which a form names the entry."""
        return json.dumps([self.message.topic, self.group, self.message.id])


def answer_of(question: Callable[[], Awaitable[T]]) -> T:
    """Run an async function from a view.  Raises Failed if a server fails, or has not answered after 15 s."""
    try:
        return anyio.run(_in_time, question)
    except Exception as error:
        if (why := what_failed(error)) is None:
            raise
        raise Failed(why) from error


async def _in_time(question: Callable[[], Awaitable[T]]) -> T:
    with anyio.move_on_after(PATIENCE_SECONDS):
        return await question()
    raise TimeoutError(f"there was no answer in {PATIENCE_SECONDS:g} s")


async def parked() -> Sequence[Entry[ParkedRow]]:
    """Return the oldest parked rows of the application's topics."""
    async with app.outbox_store() as store:
        rows = await _own(lambda limit: store.parked(limit=limit), lambda one: one.row.message.topic in app.topics)
    return [Entry(one, one.row.message, one.row.attempts, one.parked_at, one.error) for one in rows]


async def requeue(rows: Sequence[ParkedRow]) -> int:
    """Let the relay send parked rows again, and return how many were still parked."""
    async with app.outbox_store() as store:
        return sum([await store.requeue(ids, topics=[topic]) for topic, ids in _by_topic(rows).items()])


async def drop_parked(rows: Sequence[ParkedRow]) -> int:
    """Remove parked rows for good, and return how many were still parked."""
    async with app.outbox_store() as store:
        return sum([await store.purge(ids, topics=[topic]) for topic, ids in _by_topic(rows).items()])


def _by_topic(rows: Sequence[ParkedRow]) -> Mapping[str, Sequence[str]]:
    ids: dict[str, list[str]] = {}  # topics may share an id
    for one in rows:
        ids.setdefault(one.row.message.topic, []).append(one.row.message.id)
    return ids


async def dead_letters() -> Sequence[Entry[DeadLetterRecord]]:
    """Return the oldest dead letters of the application's groups."""
    groups = {(spec.name, group.name) for spec in app.specs() for group in spec.groups}
    async with _Visitor().dead_letters() as desk:
        found = await _own(lambda limit: desk.list(limit=limit), lambda one: (one.message.topic, one.group) in groups)
    return [Entry(one, one.message, one.attempts, one.died_at, one.reason, one.group, one.traceback) for one in found]


async def replay(records: Sequence[DeadLetterRecord]) -> int:
    """Deliver messages again to the groups that gave them up, and return how many."""
    async with _Visitor() as visitor, visitor.dead_letters() as desk:
        return await desk.replay(records)


async def drop_dead_letters(records: Sequence[DeadLetterRecord]) -> int:
    """Remove dead letters for good, and return how many still existed."""
    async with _Visitor().dead_letters() as desk:
        return await desk.drop(records)


async def _own(oldest: Callable[[int], Awaitable[Sequence[T]]], is_own: Callable[[T], bool]) -> Sequence[T]:
    """Return enough records for a page, although other applications may have older ones.  oldest: takes a limit."""
    limit = MOST + 1
    while len(found := await oldest(limit)) == limit and sum(map(is_own, found)) <= MOST:
        limit *= 10
    return [one for one in found if is_own(one)][: MOST + 1]


class _Visitor(Reliamq):
    """Stands in for the application during one request, because several requests cannot open the same application."""

    def __init__(self) -> None:
        at_once = timedelta(0)
        publisher = app.settings.publisher.model_copy(update={"close_deadline": at_once})
        changes = {"database": None, "leases": None, "start_deadline": at_once, "publisher": publisher}
        super().__init__(app.settings.model_copy(update=changes))

    @property
    def topics(self) -> Mapping[str, Topic[Any]]:
        return app.topics

    def specs(self) -> Sequence[TopicSpec]:
        return app.specs()
