"""The dead letters of all topics: a Redis hash for each dead letter, and one sorted set that keeps their order.

All their Redis keys have the same text in braces.  So a Cluster keeps them on one node, and a script adds or removes a
dead letter in one step.  Dead letters do not expire (C5).
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from reliamq.parts.dead_letters import encode_each, facts_of, record_of
from reliamq.spi import BrokerUnavailable, Confirmation, DeadLetterRecord, Durability, InDoubt, Message, Outcome
from reliamq_redis.catalog.names import DEAD, foreign_facts
from reliamq_redis.catalog.topics import KnownTopics
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.errors import FAILURES, not_sent, refused, said
from reliamq_redis.wire.pipe import ANSWER_SECONDS, Pipes, Unfinished, in_words, open_pipes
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
    """The :class:`~reliamq.spi.DeadLetters` that keeps dead letters in Redis."""

    def __init__(self, settings: RedisSettings, pipes: Pipes) -> None:
        self._settings, self._servers, self._pipes = settings, pipes.servers, pipes
        self._topics = KnownTopics(pipes.servers)

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        """Store dead letters; see :meth:`reliamq.spi.DeadLetters.add`."""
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
        """Find dead letters, oldest first; see :meth:`reliamq.spi.DeadLetters.find`.  Raises BrokerUnavailable."""
        found: list[DeadLetterRecord] = []
        start = 0
        try:
            while len(found) < limit:
                page: Any = await self._servers.call(ORDER, "ZRANGE", ORDER, start, start + PAGE - 1)
                for text in page:
                    name = _Name(*json.loads(text))
                    is_of_group = topic in (None, name.topic) and group in (None, name.group)
                    if is_of_group and message_id in (None, name.message_id) and len(found) < limit:
                        found += await self._read(name)
                if len(page) < PAGE:
                    break
                start += PAGE
        except FAILURES as error:
            raise unavailable(self._settings, "reading dead letters", error) from error
        return found

    async def _read(self, name: _Name) -> Sequence[DeadLetterRecord]:
        """Return a list with the dead letter of this name, which is empty if somebody has removed it."""
        key = name.keys[1]
        fields: Any = await self._servers.call(key, "HGETALL", key)
        flat = [part for pair in fields.items() for part in pair] if isinstance(fields, dict) else fields
        return [record_of(message_of(name.topic, flat), name.group, own_fields(flat))] if flat else []

    async def remove(self, records: Sequence[DeadLetterRecord]) -> int:
        """Remove these dead letters; see :meth:`reliamq.spi.DeadLetters.remove`.  Raises BrokerUnavailable."""
        removed = 0
        try:
            for record in records:
                name = _name_of(record)
                removed += await self._servers.run(UNBURY, name.keys, [str(name), _microseconds(record.died_at)])
        except FAILURES as error:
            raise unavailable(self._settings, "removing dead letters", error) from error
        return removed


def _name_of(record: DeadLetterRecord) -> _Name:
    return _Name(record.message.topic, record.group, record.message.id)


def _microseconds(moment: datetime) -> int:
    return (moment - EPOCH) // timedelta(microseconds=1)


def _call(record: DeadLetterRecord) -> tuple[Sequence[str], Sequence[Any]]:
    """Return the keys and arguments of the script that stores a dead letter.  ValueError: Redis cannot hold it."""
    fields = fields_of(record.message, facts_of(record, longest=LONGEST_TEXT))
    if len(fields) > MOST_FIELDS:
        raise ValueError(f"it has {len(fields) // 2} fields, and there is room for {MOST_FIELDS // 2}")
    encoded = [part.encode() if isinstance(part, str) else part for part in fields]
    name = _name_of(record)
    return name.keys, (str(name), _microseconds(record.died_at), *encoded)


@asynccontextmanager
async def open_dead_letters(settings: RedisSettings) -> AsyncIterator[RedisDeadLetters]:
    """Open the dead letters, and close them at the end of the ``with`` block.  Raises like :func:`open_servers`."""
    async with open_pipes(settings) as pipes:
        yield RedisDeadLetters(settings, pipes)
