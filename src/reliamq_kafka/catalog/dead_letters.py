"""Stores the dead letters of all topics in one table, with their original bytes and headers (C5).

If a group dead-lettered a message several times, only the latest dead letter counts.
"""

from __future__ import annotations

import json
import logging
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, contextmanager
from typing import NamedTuple

from pydantic import TypeAdapter

from reliamq.parts.dead_letters import encode_each, facts_of, record_of
from reliamq.parts.identity import fingerprint_of
from reliamq.parts.paging import pages_of, unheard
from reliamq.spi import BrokerUnavailable, DeadLetterRecord, NotPermitted, Outcome, Rejection, RejectionReason
from reliamq_kafka.catalog.internal_topics import DEAD_LETTERS_TOPIC, MAX_RECORD_BYTES
from reliamq_kafka.catalog.tables import WRITE_PAGE_ROWS, Row, Table, TableWriter, open_writer
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.records import INTERNAL_PREFIX, Headers, headers_of, message_of
from reliamq_kafka.wire.shared_admin import shared_admin

__all__ = ["Identity", "KafkaDeadLetters", "dead_letters_table", "identity_of_row", "open_dead_letters"]

logger = logging.getLogger("reliamq.kafka")
MAX_TEXT_LENGTH = 256 * 1024
KEY = INTERNAL_PREFIX + "key"
KEY_FIELDS = TypeAdapter(tuple[str, str, str, str])

Identity = tuple[str, str, str, str]
"""The topic, the group, the id and the fingerprint, which all dead letters of one message in one group share."""


class DeadLetterKey(NamedTuple):
    """Identifies a dead letter by its message, its group, and the time at which it was dead-lettered."""

    topic: str
    group: str
    message_id: str
    died_at: str  # so that removing a dead letter never removes a newer one that is stored concurrently

    @classmethod
    def of(cls, record: DeadLetterRecord) -> DeadLetterKey:
        return cls(record.message.topic, record.group, record.message.id, record.died_at.isoformat())

    @property
    def key(self) -> bytes:
        """The key of the dead letter's row in the table."""
        return json.dumps(self).encode()


class KafkaDeadLetters:
    """Stores, finds and removes the dead letters of all topics; see `reliamq.spi.DeadLetters`."""

    def __init__(self, table: Table, writer: TableWriter) -> None:
        self._table = table
        self._writer = writer

    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        """Store dead letters; see `reliamq.spi.DeadLetters.add`."""
        rows, outcomes = encode_each(records, _row, "one of its text fields cannot be encoded")
        names = [records[index].message.id for index in rows]
        try:
            stored = await self._writer.write(list(rows.values()), names=names, deadline=deadline)
        except (BrokerUnavailable, NotPermitted) as error:  # the writer could not connect, so nothing was sent
            stored = [Rejection(name, RejectionReason.UNAVAILABLE, str(error), error) for name in names]
        outcomes |= dict(zip(rows, stored, strict=True))
        return [outcomes[index] for index in range(len(records))]

    async def find(
        self, *, topic: str | None = None, group: str | None = None, message_id: str | None = None, limit: int = 100
    ) -> Sequence[DeadLetterRecord]:
        """Return the matching dead letters, oldest first; see `reliamq.spi.DeadLetters.find`."""
        oldest = deque[DeadLetterRecord](maxlen=max(0, limit))
        async with aclosing(self._latest(topic, group, message_id)) as pages:
            async for rows in pages:
                oldest.extendleft(_records(rows))
        return list(oldest)

    async def scan(
        self, *, topic: str | None = None, group: str | None = None
    ) -> AsyncGenerator[Sequence[DeadLetterRecord]]:
        """Yield the dead letters that match, newest first; see `reliamq.spi.PagedDeadLetters.scan`."""
        async with aclosing(self._latest(topic, group, None)) as pages:
            async for rows in pages:
                for page in filter(None, map(_records, pages_of(rows))):
                    yield page

    async def _latest(
        self, topic: str | None, group: str | None, message_id: str | None
    ) -> AsyncGenerator[Sequence[Row]]:
        """Yield the row of the latest dead letter of each matching message, newest first."""
        seen = set[Identity]()
        async with aclosing(self._table.newest_first()) as pages:
            async for rows in pages:
                page = []
                for identity, row in _identified(rows, (topic, group, message_id)):
                    if identity not in seen:
                        seen.add(identity)
                        page.append(row)
                yield page

    async def remove(self, records: Sequence[DeadLetterRecord], *, progress: Callable[[int], None] = unheard) -> int:
        """Remove dead letters; see `reliamq.spi.PagedDeadLetters.remove`."""
        history = await self._history() if records else {}
        removed = 0
        for page in pages_of(records, WRITE_PAGE_ROWS):
            requested = dict.fromkeys((_identity_of(record), DeadLetterKey.of(record).key) for record in page)
            latest = [identity for identity, key in requested if history.get(identity, [])[:1] == [key]]
            # Remove the latest row last, so that an interruption cannot bring back an earlier one.
            await self._writer.remove([key for identity in latest for key in reversed(history.pop(identity))])
            removed += len(latest)
            progress(len(page))
        return removed

    async def _history(self) -> dict[Identity, list[bytes]]:
        """Return the row keys of each message and group, newest first."""
        history: dict[Identity, list[bytes]] = {}
        async with aclosing(self._table.newest_first()) as pages:
            async for rows in pages:
                for identity, row in _identified(rows):
                    history.setdefault(identity, []).append(row.key)
        return history


def _identity_of(record: DeadLetterRecord) -> Identity:
    return record.message.topic, record.group, record.message.id, fingerprint_of(record.message)


def identity_of_row(key: bytes, value: bytes | None, headers: Sequence[tuple[str, bytes]]) -> Identity:
    """Return the identity of a stored dead letter. Raises `KeyError` or `ValueError` if reliamq did not write it."""
    topic, group, message_id, _ = KEY_FIELDS.validate_json(key)
    return topic, group, message_id, fingerprint_of(message_of(topic, None, value, headers))


def _identified(rows: Iterable[Row], filters: Sequence[str | None] = ()) -> Sequence[tuple[Identity, Row]]:
    """Return the rows with their identities. `filters` has a topic, a group and an id, where None matches any."""
    identified = []
    for row in rows:
        with _skip_invalid_row(row.offset):
            # Filter by the key first, because the fingerprint decodes the headers and hashes the body.
            names = KEY_FIELDS.validate_json(row.key)
            if all(wanted in (None, actual) for wanted, actual in zip(filters, names, strict=False)):
                identified.append((identity_of_row(row.key, row.value, row.headers), row))
    return identified


def _records(rows: Iterable[Row]) -> Sequence[DeadLetterRecord]:
    records = []
    for row in rows:
        with _skip_invalid_row(row.offset):
            records.append(_record(row))
    return records


@contextmanager
def _skip_invalid_row(offset: int) -> Iterator[None]:
    """Log the error instead of raising it if the `with` block reads a row that reliamq did not write."""
    try:
        yield
    except (KeyError, ValueError, AttributeError) as error:  # a header is missing, invalid or null
        error_type = type(error).__name__
        text = "%s: skipping the record at offset %d, which reliamq did not write (%s)"
        logger.error(text, DEAD_LETTERS_TOPIC, offset, error_type)


def _row(record: DeadLetterRecord) -> Row:
    fields = facts_of(record, longest=MAX_TEXT_LENGTH)
    del fields["died-at"]  # the row's key has it
    headers: Headers = headers_of(record.message)
    headers += [(INTERNAL_PREFIX + name, text.encode()) for name, text in fields.items()]
    if record.message.key is not None:
        headers.append((KEY, record.message.key))
    return Row(DeadLetterKey.of(record).key, record.message.body, headers)


def _record(row: Row) -> DeadLetterRecord:
    name = DeadLetterKey(*KEY_FIELDS.validate_json(row.key))
    internal = {key: value for key, value in row.headers if key.startswith(INTERNAL_PREFIX)}
    message = message_of(name.topic, internal.pop(KEY, None), row.value, row.headers)
    fields = {key.removeprefix(INTERNAL_PREFIX): value.decode(errors="replace") for key, value in internal.items()}
    return record_of(message, name.group, {**fields, "died-at": name.died_at})


def dead_letters_table(admin: Admin, settings: KafkaSettings) -> Table:
    """Return the dead-letter table. Its topic need not exist yet."""
    return Table(admin, settings, DEAD_LETTERS_TOPIC, MAX_RECORD_BYTES)


@asynccontextmanager
async def open_dead_letters(settings: KafkaSettings) -> AsyncIterator[KafkaDeadLetters]:
    """Open the dead-letter queue for the duration of the block, and create its topic if it is missing.

    Raises:
        BrokerUnavailable: The cluster is unreachable.
        NotPermitted: The user lacks a required ACL.
    """
    async with shared_admin(settings) as admin:
        table = dead_letters_table(admin, settings)
        await table.create()
        async with open_writer(table, settings) as writer:
            yield KafkaDeadLetters(table, writer)
