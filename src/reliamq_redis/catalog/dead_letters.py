"""The dead letters of all topics: a Redis hash for each dead letter, and one sorted set that keeps their order.

All their Redis keys have the same text in braces.  So a Cluster keeps them on one node, and a script adds or removes a
dead letter in one step.  Dead letters do not expire (C5).
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from reliamq.parts.dead_letters import encode_each, facts_of, record_of
from reliamq.parts.paging import pages_of, remove_pages, unheard
from reliamq.spi import BrokerUnavailable, Confirmation, DeadLetterRecord, Durability, InDoubt, Message, Outcome
from reliamq_redis.catalog.names import DEAD, foreign_facts
from reliamq_redis.catalog.topics import KnownTopics
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.errors import FAILURES, not_sent, refused, said
from reliamq_redis.wire.pipe import ANSWER_SECONDS, Pipe, Pipes, Unfinished, in_words, open_pipes
from reliamq_redis.wire.records import fields_of, message_of, own_fields
from reliamq_redis.wire.servers import unavailable

__all__ = ["RedisDeadLetters", "open_dead_letters"]

BURY, UNBURY = script("bury"), script("unbury")
ORDER = f"{DEAD}:order"
PAGE = 200
MOST_FIELDS = 7_500
"""Names and values: enough for the most headers and the facts of a death.  Lua passes on 8,000 at once."""
LONGEST_TEXT = 16 * 1024 * 1024
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class _Name:
    topic: str
    group: str
    message_id: str

    def __str__(self) -> str:
        return json.dumps([self.topic, self.group, self.message_id])

    @property
    def keys(self) -> Sequence[str]:
        """The two Redis keys that change with a dead letter: the order of all dead letters, and its own hash."""
        return ORDER, f"{DEAD}:{self}"


class RedisDeadLetters:
    """The `reliamq.spi.DeadLetters` that keeps dead letters in Redis."""

    def __init__(self, settings: RedisSettings, pipes: Pipes) -> None:
        self._settings, self._servers, self._pipes = settings, pipes.servers, pipes
        self._topics = KnownTopics(pipes.servers)

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        """Store dead letters; see `reliamq.spi.DeadLetters.add`."""
        calls, outcomes = encode_each(records, _call, "Redis cannot hold the dead letter")
        if calls:
            outcomes |= await self._add({index: records[index].message for index in calls}, calls, deadline)
        return [outcomes[index] for index in range(len(records))]

    async def _add(
        self, messages: dict[int, Message], calls: dict[int, tuple[Sequence[str], Sequence[Any]]], deadline: float
    ) -> dict[int, Outcome]:
        written, replicas = False, None
        try:
            async with asyncio.timeout(max(0.0, deadline - time.monotonic())):
                replicas = await self._replicas({message.topic for message in messages.values()})
                async with self._pipes.to(await self._servers.holder(ORDER), replicas) as pipe:
                    written = True
                    answers = await pipe.run(BURY, list(calls.values()))
                    left = max(0.001, deadline - time.monotonic() - ANSWER_SECONDS)
                    reached = await pipe.wait(replicas, left) if replicas is not None else 0
        except (*FAILURES, BrokerUnavailable, Unfinished) as error:
            self._servers.forget()
            if written:
                detail = f"sent, and not confirmed: {said(error)}"
                return {index: InDoubt(message.id, detail, error) for index, message in messages.items()}
            return {index: not_sent(self._settings, one.id, "not sent", error) for index, one in messages.items()}
        outcomes = {
            index: self._outcome(message.id, answer, reached, replicas or 0)
            for (index, message), answer in zip(messages.items(), answers, strict=True)
        }
        if not all(isinstance(outcome, Confirmation) for outcome in outcomes.values()):
            self._servers.forget()  # missing replicas may have another primary by now
        return outcomes

    async def _replicas(self, topics: Collection[str]) -> int | None:
        """Return how many replicas must have these topics' dead letters; None: the memory of the primary is enough."""
        asked = Durability.DEVELOPMENT
        for topic in topics:
            facts = self._topics.known.get(topic) or self._topics.known.get(foreign_facts(topic))
            # If nobody can tell, the most careful durability counts
            with suppress(*FAILURES, BrokerUnavailable, ValueError, KeyError):
                facts = facts or await self._topics.ask(topic) or await self._topics.ask(foreign_facts(topic))
            asked = max(asked, Durability.REPLICATED if facts is None else facts.durability)
        return self._settings.waits_for(asked)

    def _outcome(self, message_id: str, answer: Any, reached: Any, replicas: int) -> Outcome:
        if isinstance(answer, Exception):
            return refused(self._settings, message_id, answer)
        if isinstance(reached, Exception):
            return InDoubt(message_id, f"stored, and not confirmed: {said(reached)}", reached)
        if reached < replicas:
            return InDoubt(message_id, f"stored, and not confirmed: {in_words(reached, replicas)}")
        return Confirmation(message_id)

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Find dead letters, oldest first; see `reliamq.spi.DeadLetters.find`.  Raises BrokerUnavailable."""
        found: list[DeadLetterRecord] = []
        async with aclosing(self._names(topic, group, message_id)) as pages:
            async for names in pages:
                while names and (room := limit - len(found)) > 0:  # somebody may have removed some of them
                    found += await self._read(names[:room])
                    names = names[room:]
                if len(found) >= limit:
                    break
        return found

    async def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord], None]:
        """Yield the dead letters that match; see `reliamq.spi.PagedDeadLetters.scan`."""
        async with aclosing(self._names(topic, group, None)) as pages:
            async for names in pages:
                if names and (page := await self._read(names)):
                    yield page

    async def _names(
        self, topic: str | None, group: str | None, message_id: str | None
    ) -> AsyncGenerator[Sequence[_Name], None]:
        """Yield the names that match, oldest first, in pages that may be empty."""
        after = "-inf"  # a time and not a rank, because ranks shift when others remove dead letters
        while after != "(+inf":
            texts, after = await self._next_names(after)
            for page in pages_of(texts, PAGE):
                names = [_Name(*json.loads(text)) for text in page]
                names = [one for one in names if topic in (None, one.topic) and group in (None, one.group)]
                yield [one for one in names if message_id in (None, one.message_id)]

    async def _next_names(self, after: str) -> tuple[Sequence[bytes], str]:
        """Return the names of the next dead letters, and the bound at which to go on.  after: a bound of scores."""
        ahead = await self._range(after, "+inf", "LIMIT", PAGE - 1, 1, "WITHSCORES")
        # A page ends with a time, so that it has all dead letters of that microsecond
        last = str(int(float(_flat(ahead)[1]))) if ahead else "+inf"
        return await self._range(after, last), f"({last}"

    async def _range(self, first: str, last: str, *options: object) -> Any:
        async with self._pipe("reading dead letters") as pipe:
            return _accepted(await pipe.ask_all([("ZRANGE", ORDER, first, last, "BYSCORE", *options)]))[0]

    async def _read(self, names: Sequence[_Name]) -> Sequence[DeadLetterRecord]:
        """Return the dead letters with these names, except any that somebody has removed."""
        async with self._pipe("reading dead letters") as pipe:
            hashes = map(_flat, _accepted(await pipe.ask_all([("HGETALL", name.keys[1]) for name in names])))
        return [
            record_of(message_of(name.topic, fields), name.group, own_fields(fields))
            for name, fields in zip(names, hashes, strict=True)
            if fields
        ]

    async def remove(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] = unheard) -> int:
        """Remove these dead letters; see `reliamq.spi.PagedDeadLetters.remove`.  Raises BrokerUnavailable."""
        return await remove_pages(records, self._remove, progress, PAGE)

    async def _remove(self, records: Sequence[DeadLetterRecord]) -> int:
        deaths = [(_name_of(one), _microseconds(one.died_at)) for one in records]
        async with self._pipe("removing dead letters") as pipe:
            return sum(_accepted(await pipe.run(UNBURY, [(name.keys, (str(name), at)) for name, at in deaths])))

    @asynccontextmanager
    async def _pipe(self, what: str) -> AsyncIterator[Pipe]:
        """Lend a connection to the server of the dead letters.  what: the task, for the text of BrokerUnavailable."""
        try:
            async with self._pipes.to(await self._servers.holder(ORDER), None) as pipe:
                yield pipe
        except (*FAILURES, Unfinished) as error:
            self._servers.forget()
            raise unavailable(self._settings, what, error) from error


def _accepted(answers: list[Any]) -> list[Any]:
    """Return a server's answers, or raise the first that is an error."""
    for answer in answers:
        if isinstance(answer, Exception):
            raise answer
    return answers


def _flat(pairs: Any) -> Any:
    """Return pairs as one list, as version 2 of Redis's protocol has them.  Version 3 has a map, or a list of pairs."""
    if isinstance(pairs, dict):
        return [part for pair in pairs.items() for part in pair]
    return [part for pair in pairs for part in pair] if pairs and isinstance(pairs[0], list) else pairs


def _name_of(record: DeadLetterRecord) -> _Name:
    return _Name(record.message.topic, record.group, record.message.id)


def _microseconds(moment: datetime) -> int:
    return (moment - EPOCH) // timedelta(microseconds=1)


def _call(record: DeadLetterRecord) -> tuple[Sequence[str], Sequence[Any]]:
    """Return the keys and arguments of the script that stores a dead letter.  ValueError: Redis cannot hold it."""
    fields = fields_of(record.message, facts_of(record, longest=LONGEST_TEXT))
    if len(fields) > MOST_FIELDS:
        raise ValueError(f"it has {len(fields) // 2} fields, and there is room for {MOST_FIELDS // 2}")
    name = _name_of(record)
    return name.keys, (str(name), _microseconds(record.died_at), *fields)


@asynccontextmanager
async def open_dead_letters(settings: RedisSettings) -> AsyncIterator[RedisDeadLetters]:
    """Open the dead letters, and close them at the end of the `with` block.  Raises like `open_servers`."""
    async with open_pipes(settings) as pipes:
        yield RedisDeadLetters(settings, pipes)
