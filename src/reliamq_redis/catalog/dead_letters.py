"""The dead-letter queue of all topics: one hash per dead letter, indexed by time in one sorted set.

All its keys have the same hash tag, so a Cluster keeps them in one slot and a script can add or remove a dead letter
atomically. Dead letters do not expire (C5).
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from reliamq.parts.dead_letters import encode_each, facts_of, record_of
from reliamq.parts.identity import qualified_id
from reliamq.parts.paging import pages_of, remove_pages, unheard
from reliamq.runtime.client_cache import in_maintenance_job
from reliamq.runtime.tasks import gather_all
from reliamq.spi import BrokerUnavailable, Confirmation, DeadLetterRecord, Durability, InDoubt, Message, Outcome
from reliamq_redis.catalog.names import DEAD_LETTER_PREFIX, external_config_name
from reliamq_redis.catalog.topics import TopicCache
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.connections import RequestInDoubt, describe_replication
from reliamq_redis.wire.errors import CLIENT_ERRORS, error_text, reject_refused, reject_unsent
from reliamq_redis.wire.maintenance import borrow_pool
from reliamq_redis.wire.pool import REPLY_MARGIN_SECONDS, WritePool
from reliamq_redis.wire.records import fields_of, internal_fields, message_of
from reliamq_redis.wire.servers import unavailable

__all__ = ["RedisDeadLetters", "open_dead_letters"]

ADD = script("add_dead_letter")
REMOVE = script("remove_dead_letter")

DEAD_LETTER_INDEX = f"{DEAD_LETTER_PREFIX}:order"
PAGE_SIZE = 200
MAX_FIELDS = 7_500
"""Names plus values: enough for the largest message and its failure details. Lua's `unpack` is limited to 8,000."""
MAX_TEXT_BYTES = 16 * 1024 * 1024
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class _Name:
    topic: str
    group: str
    stored_id: str  # the plain or the qualified id of the message

    def __str__(self) -> str:
        return json.dumps([self.topic, self.group, self.stored_id])

    @property
    def key(self) -> str:
        """The key of the dead letter's hash."""
        return f"{DEAD_LETTER_PREFIX}:{self}"

    def may_have_id(self, message_id: str) -> bool:
        return self.stored_id == message_id or self.stored_id.startswith(f"{message_id}#")


class RedisDeadLetters:
    """The `reliamq.spi.DeadLetters` of the Redis backend."""

    def __init__(self, settings: RedisSettings, pool: WritePool) -> None:
        self._settings = settings
        self._servers = pool.servers
        self._pool = pool
        self._topics = TopicCache(pool.servers)

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        """Store dead letters; see `reliamq.spi.DeadLetters.add`."""
        calls, outcomes = encode_each(records, _encode, "Redis cannot store the dead letter")
        if calls:
            outcomes |= await self._add({index: records[index].message for index in calls}, calls, deadline)
        return [outcomes[index] for index in range(len(records))]

    async def _add(
        self, messages: dict[int, Message], calls: dict[int, tuple[Sequence[str], Sequence[Any]]], deadline: float
    ) -> dict[int, Outcome]:
        sent = False
        replicas = None
        try:
            async with asyncio.timeout(max(0.0, deadline - time.monotonic())):
                replicas = await self._required_replicas({message.topic for message in messages.values()})
                async with self._pool.lend(await self._servers.primary_for(DEAD_LETTER_INDEX), replicas) as connection:
                    sent = True
                    replies = await connection.run(ADD, list(calls.values()))
                    remaining = max(0.001, deadline - time.monotonic() - REPLY_MARGIN_SECONDS)
                    acked = await connection.wait(replicas, remaining) if replicas is not None else 0
        except (*CLIENT_ERRORS, BrokerUnavailable, RequestInDoubt) as error:
            self._servers.invalidate()
            if sent:
                detail = f"sent but not confirmed: {error_text(error)}"
                return {index: InDoubt(message.id, detail, error) for index, message in messages.items()}
            return {
                index: reject_unsent(self._settings, message.id, "not sent", error)
                for index, message in messages.items()
            }

        outcomes = {
            index: self._outcome(message.id, reply, acked, replicas or 0)
            for (index, message), reply in zip(messages.items(), replies, strict=True)
        }
        if not all(isinstance(outcome, Confirmation) for outcome in outcomes.values()):
            self._servers.invalidate()  # the missing replicas may follow a new primary
        return outcomes

    async def _required_replicas(self, topics: Collection[str]) -> int | None:
        """Return how many replicas must acknowledge these topics' dead letters, or None not to wait at all."""
        durability = Durability.DEVELOPMENT
        for topic in topics:
            external_name = external_config_name(topic)
            config = self._topics.cached.get(topic) or self._topics.cached.get(external_name)
            with suppress(*CLIENT_ERRORS, BrokerUnavailable, ValueError, KeyError):
                config = config or await self._topics.load(topic) or await self._topics.load(external_name)

            # If the topic's durability is unknown, assume the strictest
            durability = max(durability, Durability.REPLICATED if config is None else config.durability)

        return self._settings.waits_for(durability)

    def _outcome(self, message_id: str, reply: Any, acked: Any, replicas: int) -> Outcome:
        if isinstance(reply, Exception):
            return reject_refused(self._settings, message_id, reply)
        if isinstance(acked, Exception):
            return InDoubt(message_id, f"stored but not confirmed: {error_text(acked)}", acked)
        if acked < replicas:
            return InDoubt(message_id, f"stored but not confirmed: {describe_replication(acked, replicas)}")
        return Confirmation(message_id)

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Find dead letters, oldest first; see `reliamq.spi.DeadLetters.find`."""
        found: list[DeadLetterRecord] = []
        async with aclosing(self._names(topic, group, message_id)) as pages:
            async for names in pages:
                while names and (missing := limit - len(found)) > 0:  # some may have been removed concurrently
                    records = await self._read(names[:missing])
                    found += [record for record in records if message_id in (None, record.message.id)]
                    names = names[missing:]
                if len(found) >= limit:
                    break
        return found

    async def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord]]:
        """Yield the dead letters that match; see `reliamq.spi.PagedDeadLetters.scan`."""
        async with aclosing(self._names(topic, group, None)) as pages:
            async for names in pages:
                if names and (page := await self._read(names)):
                    yield page

    async def _names(
        self, topic: str | None, group: str | None, message_id: str | None
    ) -> AsyncGenerator[Sequence[_Name]]:
        """Yield the names that match, oldest first, in pages that may be empty."""
        after = "-inf"  # page by score, because ranks shift when dead letters are removed concurrently
        while after != "(+inf":
            texts, after = await self._next_names(after)
            for page in pages_of(texts, PAGE_SIZE):
                names = [_Name(*json.loads(text)) for text in page]
                names = [name for name in names if topic in (None, name.topic) and group in (None, name.group)]
                yield [name for name in names if message_id is None or name.may_have_id(message_id)]

    async def _next_names(self, after: str) -> tuple[Sequence[bytes], str]:
        """Return the next page of names after a score bound, and the bound for the page that follows."""
        page_end = await self._range(after, "+inf", "LIMIT", PAGE_SIZE - 1, 1, "WITHSCORES")

        # End the page at a score, so that it includes every dead letter of that microsecond
        last = str(int(float(_flatten(page_end)[1]))) if page_end else "+inf"
        return await self._range(after, last), f"({last}"

    async def _range(self, first: str, last: str, *options: object) -> Any:
        (reply,) = await self._query([("ZRANGE", DEAD_LETTER_INDEX, first, last, "BYSCORE", *options)])
        return reply

    async def _query(self, commands: Sequence[Sequence[Any]]) -> list[Any]:
        with self._translate_errors("reading dead letters"):
            primary = await self._servers.primary_for(DEAD_LETTER_INDEX)
            return await gather_all(self._servers.submit(primary, *command) for command in commands)

    async def _read(self, names: Sequence[_Name]) -> Sequence[DeadLetterRecord]:
        """Return the dead letters with these names, skipping any that no longer exist."""
        hashes = map(_flatten, await self._query([("HGETALL", name.key) for name in names]))

        return [
            record_of(message_of(name.topic, fields), name.group, internal_fields(fields))
            for name, fields in zip(names, hashes, strict=True)
            if fields
        ]

    async def remove(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] = unheard) -> int:
        """Remove these dead letters; see `reliamq.spi.PagedDeadLetters.remove`."""
        return await remove_pages(records, self._remove, progress, PAGE_SIZE)

    async def _remove(self, records: Sequence[DeadLetterRecord]) -> int:
        calls = [_locate(record) for record in records]
        with self._translate_errors("removing dead letters"):
            async with self._pool.lend(await self._servers.primary_for(DEAD_LETTER_INDEX), None) as connection:
                return sum(_raise_errors(await connection.run(REMOVE, calls)))

    @contextmanager
    def _translate_errors(self, operation: str) -> Iterator[None]:
        try:
            yield
        except (*CLIENT_ERRORS, RequestInDoubt) as error:
            self._servers.invalidate()
            raise unavailable(self._settings, operation, error) from error


def _raise_errors(replies: list[Any]) -> list[Any]:
    """Return the replies, or raise the first error among them."""
    for reply in replies:
        if isinstance(reply, Exception):
            raise reply
    return replies


def _flatten(pairs: Any) -> Any:
    """Convert a RESP3 map or list of pairs to the flat array of RESP2."""
    if isinstance(pairs, dict):
        return [part for pair in pairs.items() for part in pair]
    return [part for pair in pairs for part in pair] if pairs and isinstance(pairs[0], list) else pairs


def _locate(record: DeadLetterRecord) -> tuple[Sequence[str], Sequence[Any]]:
    """Return the keys and the arguments by which both scripts find a dead letter."""
    message = record.message
    plain = _Name(message.topic, record.group, message.id)
    qualified = _Name(message.topic, record.group, qualified_id(message))
    return (DEAD_LETTER_INDEX, plain.key, qualified.key), (str(plain), str(qualified), _microseconds(record.died_at))


def _microseconds(moment: datetime) -> int:
    return (moment - EPOCH) // timedelta(microseconds=1)


def _encode(record: DeadLetterRecord) -> tuple[Sequence[str], Sequence[Any]]:
    """Return the keys and arguments for `add_dead_letter.lua`. Raises `ValueError` if Redis cannot store the record."""
    fields = fields_of(record.message, facts_of(record, longest=MAX_TEXT_BYTES))
    if len(fields) > MAX_FIELDS:
        raise ValueError(f"it has {len(fields) // 2} fields, but the limit is {MAX_FIELDS // 2}")

    keys, arguments = _locate(record)
    return keys, (*arguments, *fields)


@asynccontextmanager
async def open_dead_letters(settings: RedisSettings) -> AsyncIterator[RedisDeadLetters]:
    """Open the dead-letter queue. Raises the errors of `open_servers`."""
    async with borrow_pool(settings) as pool:
        if not in_maintenance_job():  # most workers never store a dead letter
            await pool.servers.close_unused()
        yield RedisDeadLetters(settings, pool)
