"""Appends messages to the logs of their topics, and confirms them after the commit (P1)."""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Sequence
from typing import Any

from reliamq.parts.chains import behind_rejected
from reliamq.parts.replays import ReplayedMessage
from reliamq.spi import NOBODY_RECEIVES, Confirmation, Message, Outcome, Rejection, RejectionReason
from reliamq_embedded.connection import publishing_limit
from reliamq_embedded.database import Database
from reliamq_embedded.duplicates import READ_GROUPS, DuplicateResolver, delete_finished_copies
from reliamq_embedded.errors import StoreFailure
from reliamq_embedded.rows import MAX_MESSAGE_BYTES, columns_of, insert_messages, number_in_topic
from reliamq_embedded.storage import redeclare

__all__ = ["EmbeddedPublisher"]

Row = tuple[Any, ...] | Rejection
"""A message's column values, or its rejection if it cannot be stored."""

logger = logging.getLogger(__name__)

ALLOCATE = """
    UPDATE topic
    SET last = last + :count
    WHERE name = :name AND EXISTS (SELECT 1 FROM group_ WHERE topic_id = topic.id)
    RETURNING id, last, max_message_bytes
"""


class EmbeddedPublisher:
    """The `reliamq.spi.Publisher` of the embedded broker."""

    gathering_rounds = 1

    def __init__(self, database: Database) -> None:
        self._database = database

    def route(self, message: Message) -> None:
        """Return None, because all messages take the same route."""

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        """Store a batch of messages in one transaction; see `reliamq.spi.Publisher.send`."""
        if not batch:
            return ()

        max_bytes = self._database.location.settings.max_bytes
        rows = [_row_of(message) for message in batch]
        topics = frozenset([message.topic for message in batch])

        def job(connection: sqlite3.Connection) -> list[Outcome]:
            with publishing_limit(connection, max_bytes):
                if len(topics) == 1:
                    return _append_to_topic(connection, batch[0].topic, batch, rows, chained)
                return _append(connection, batch, rows, chained)

        try:
            # A cancellation does not stop the transaction. If the batch is sent again, it is deduplicated (P4).
            outcomes = await self._database.write(job, wakes=topics, deadline=deadline)
        except StoreFailure as failure:
            if failure.reason is RejectionReason.UNAVAILABLE:
                raise
            return [failure.outcome(message.id) for message in batch]

        return await self._after_redeclaring(batch, outcomes) if Rejection in map(type, outcomes) else outcomes

    async def _after_redeclaring(self, batch: Sequence[Message], outcomes: list[Outcome]) -> list[Outcome]:
        """Declare lost topics again, and turn the rejections of their messages into transient ones (S5)."""
        unroutable = {
            index: outcome
            for index, outcome in enumerate(outcomes)
            if isinstance(outcome, Rejection) and outcome.reason is RejectionReason.UNROUTABLE
        }

        lost = set[str]()
        for topic in {batch[index].topic for index in unroutable}:
            try:
                if await redeclare(self._database, topic):
                    lost.add(topic)
            except StoreFailure as failure:  # other messages of the batch are stored, so their outcomes must return
                logger.warning("cannot check whether topic '%s' must be declared again: %s", topic, failure)

        for index, outcome in unroutable.items():
            if batch[index].topic in lost:
                detail = "the topic was missing from the file, and has been declared again"
                outcomes[index] = Rejection(outcome.message_id, RejectionReason.UNAVAILABLE, detail)
        return outcomes


def _row_of(message: Message) -> Row:
    try:
        return columns_of(message)
    except ValueError as error:
        return Rejection(message.id, RejectionReason.INVALID, f"SQLite cannot store it: {error}", error)


def _append(
    connection: sqlite3.Connection, batch: Sequence[Message], rows: Sequence[Row], chained: bool
) -> list[Outcome]:
    by_topic: dict[str, list[int]] = {}
    for index, message in enumerate(batch):
        by_topic.setdefault(message.topic, []).append(index)

    outcomes: dict[int, Outcome] = {}
    for topic, indexes in by_topic.items():
        messages = [batch[index] for index in indexes]
        columns = [rows[index] for index in indexes]
        outcomes.update(zip(indexes, _append_to_topic(connection, topic, messages, columns, chained), strict=True))

    return [outcomes[index] for index in range(len(batch))]  # in input order (P2)


def _append_to_topic(
    connection: sqlite3.Connection, topic: str, messages: Sequence[Message], rows: Sequence[Row], chained: bool
) -> list[Outcome]:
    rejected = {index: row for index, row in enumerate(rows) if isinstance(row, Rejection)}
    if len(rejected) == len(rows):
        return list(rejected.values())

    allocated = connection.execute(ALLOCATE, {"name": topic, "count": len(messages)}).fetchone()
    if allocated is None:
        unroutable = {
            index: _unroutable(message, "is not declared, or has no group") for index, message in enumerate(messages)
        }
        return list({**unroutable, **(behind_rejected(messages, unroutable) if chained else {})}.values())

    topic_id, last, limit = allocated
    first = last - len(messages) + 1
    rejected |= _validate(connection, topic, messages, min(limit, MAX_MESSAGE_BYTES))
    if rejected and chained:
        rejected |= behind_rejected(messages, rejected)

    numbered = {seq: row for seq, row in enumerate(rows, first) if seq - first not in rejected}
    if ReplayedMessage in map(type, messages):
        delete_finished_copies(connection, topic_id, [messages[seq - first] for seq in numbered])

    stored = insert_messages(connection, topic_id, numbered)
    if stored == len(messages):
        return [
            Confirmation(message.id, str(number)) for number, message in enumerate(messages, number_in_topic(first))
        ]

    # Some messages were rejected, or are duplicates of stored ones (P4)
    duplicates = DuplicateResolver(connection, topic, topic_id, messages)
    return [
        rejected.get(seq - first) or duplicates.confirm(message, seq) for seq, message in enumerate(messages, first)
    ]


def _validate(
    connection: sqlite3.Connection, topic: str, messages: Sequence[Message], limit: int
) -> dict[int, Rejection]:
    """Return a rejection, by index, for each message that exceeds `limit` bytes or targets an unknown group."""
    rejected: dict[int, Rejection] = {}
    if {message.only_group for message in messages} != {None}:
        groups = {name for name, *_ in connection.execute(READ_GROUPS, (topic,)).fetchall()}
        for index, message in enumerate(messages):
            if message.only_group is not None and message.only_group not in groups:
                rejected[index] = _unroutable(message, f"has no group '{message.only_group}'")

    for index, message in enumerate(messages):
        if message.size > limit:
            detail = f"{message.size} bytes exceed the limit of {limit} of topic '{topic}'"
            rejected[index] = Rejection(message.id, RejectionReason.TOO_LARGE, detail)
    return rejected


def _unroutable(message: Message, why: str) -> Rejection:
    detail = f"topic '{message.topic}' {why}, {NOBODY_RECEIVES}"
    return Rejection(message.id, RejectionReason.UNROUTABLE, detail)
