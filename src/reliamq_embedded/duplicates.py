"""Decides what happens to a published message whose id the topic already has (P4).

The table `message` is unique in `(topic_id, id)`, and processes of every version rely on that index. Consumers find a
topic's messages by `seq` alone. So a message that needs its own row under a known id gets a negative `topic_id`, its
*namespace*, and every version delivers it unchanged.
"""

from __future__ import annotations

import json
import logging
import sqlite3
from collections.abc import Sequence
from functools import cached_property
from hashlib import blake2b
from typing import NamedTuple

from reliamq.parts.identity import TENANT_HEADER, fingerprint_of, identity_of, is_derived_id, qualified_id
from reliamq.parts.replays import ReplayedMessage, is_dead_letter_replay
from reliamq.spi import Confirmation, Message, rfc3339
from reliamq.spi.messages import CAUSATION_HEADER
from reliamq_embedded.retention import HAS_NO_DELIVERY
from reliamq_embedded.rows import LEASED, REQUEUED, columns_of, insert_messages, number_in_topic

__all__ = ["READ_GROUPS", "DuplicateResolver", "delete_finished_copies"]

logger = logging.getLogger(__name__)

WRAPPED = "application/vnd.reliamq."
"""Starts the content types of encrypted bodies and claim checks, which may differ although the messages are equal."""
REUSED = (
    "topic '%s': message %r was not stored, because its id is reused: the broker has a message with this id and "
    "another key or body; unless it only repeats that message, publish it again with a new id"
)

READ_GROUPS = "SELECT g.name, g.id, g.cursor FROM group_ g JOIN topic t ON t.id = g.topic_id WHERE t.name = ?"

READ_STORED = f"""
    SELECT json_group_array(json_array(
        id, seq, only_group, json_extract(headers, '$.{TENANT_HEADER}'), type, time,
        json_extract(headers, '$.{CAUSATION_HEADER}')
    ))
    FROM message
    WHERE topic_id = :namespace AND id IN (SELECT value FROM json_each(:ids))
"""

# A leased delivery that already has a dead letter counts as finished, because its acknowledgement is about to follow
IS_UNFINISHED = f"""
    SELECT EXISTS (
        SELECT 1
        FROM (
            SELECT state FROM delivery WHERE group_id = :group AND position = :seq
            UNION ALL
            SELECT state FROM delivery WHERE group_id = :group AND seq = :seq AND position <> seq
        )
        WHERE state <> {LEASED}
            OR NOT EXISTS (
                SELECT 1 FROM dead_letter WHERE topic = :topic AND group_name = :name AND id IN (:id, :qualified_id)
            )
    )
"""

DELETE_FINISHED = f"""
    DELETE FROM message
    WHERE topic_id = :topic
        AND (id, type) IN (SELECT json_extract(value, '$[0]'), json_extract(value, '$[1]') FROM json_each(:names))
        AND NOT EXISTS (SELECT 1 FROM group_ g WHERE g.topic_id = :topic AND g.cursor < message.seq)
        AND {HAS_NO_DELIVERY}
"""

HAS_CONTENT = "SELECT 1 FROM message WHERE seq = ? AND key IS ? AND body = ?"
REDELIVER = "INSERT INTO delivery (group_id, position, seq, state, due_at) VALUES (?, ?, ?, ?, 0)"


class _Stored(NamedTuple):
    seq: int
    only_group: str | None
    tenant: str | None
    type: str
    time: str
    causation_id: str | None


def delete_finished_copies(connection: sqlite3.Connection, topic_id: int, messages: Sequence[Message]) -> None:
    """Delete the acknowledged earlier copies of replayed messages, so that the replay is not deduplicated."""
    names = [(message.id, message.type) for message in messages if isinstance(message, ReplayedMessage)]
    connection.execute(DELETE_FINISHED, {"topic": topic_id, "names": json.dumps(names)})


class DuplicateResolver:
    """Confirms the messages of a batch in which some ids were already stored."""

    def __init__(self, connection: sqlite3.Connection, topic: str, topic_id: int, messages: Sequence[Message]) -> None:
        self._connection = connection
        self._topic = topic
        self._by_id = self._read(topic_id, [message.id for message in messages])

    def confirm(self, message: Message, seq: int) -> Confirmation:
        """Return the confirmation of a message for which this batch allocated `seq`.

        A message that only shares its id with a stored one is stored too. A duplicate keeps its original sequence
        number. If it is addressed to a group, that group receives it again. If it is an outbox replay, every group
        receives it again.
        """
        stored = self._by_id[message.id]
        if stored.seq != seq and (self._topic, stored.tenant, stored.type, message.id) != identity_of(message):
            stored = self._store_in(_namespace(*identity_of(message)), message, seq)

        # A handler has run again after a restore, which may also have undone the effects of the first copy (I7)
        if stored.seq != seq and _is_from_another_run(message, stored):
            stored = self._store_in(_namespace(*identity_of(message), rfc3339(message.time)), message, seq)

        if stored.seq != seq and not self._has_content_of(stored, message):
            if message.sequence is not None:  # from an outbox. A worker records the reused id for reconciliation
                content = (fingerprint_of(message), None if message.key is None else message.key.hex())
                stored = self._store_in(_namespace(*identity_of(message), *content), message, seq)
            elif not is_dead_letter_replay(message) and not message.content_type.startswith(WRAPPED):
                logger.error(REUSED, self._topic, message.id)

        if stored.seq != seq and is_dead_letter_replay(message):  # the stored row lacks the header of a replay
            stored = self._store_in(_namespace(self._topic, message.only_group, fingerprint_of(message)), message, seq)

        if stored.seq != seq and message.only_group is not None:
            self._redeliver(message, stored, message.only_group, seq)
        elif stored.seq != seq and isinstance(message, ReplayedMessage):
            for group in self._groups:
                self._redeliver(message, stored, group, seq)
        return Confirmation(message.id, str(number_in_topic(stored.seq)), duplicate=stored.seq != seq)

    def _has_content_of(self, stored: _Stored, message: Message) -> bool:
        return self._connection.execute(HAS_CONTENT, (stored.seq, message.key, message.body)).fetchone() is not None

    def _store_in(self, namespace: int, message: Message, seq: int) -> _Stored:
        """Insert a message unless the namespace has its id, and return the row that has the id now."""
        insert_messages(self._connection, namespace, {seq: columns_of(message)})
        return self._read(namespace, [message.id])[message.id]

    def _read(self, namespace: int, ids: Sequence[str]) -> dict[str, _Stored]:
        (found,) = self._connection.execute(READ_STORED, {"namespace": namespace, "ids": json.dumps(ids)}).fetchone()
        return {message_id: _Stored(*columns) for message_id, *columns in json.loads(found)}

    @cached_property
    def _groups(self) -> dict[str, tuple[int, int]]:
        return {name: (id_, cursor) for name, id_, cursor in self._connection.execute(READ_GROUPS, (self._topic,))}

    def _redeliver(self, message: Message, stored: _Stored, group: str, position: int) -> None:
        """Redeliver a stored message at the position allocated to its duplicate, which keeps the batch's order."""
        group_id, cursor = self._groups[group]
        delivery = {"group": group_id, "seq": stored.seq}
        dead_letter = {"topic": self._topic, "name": group, "id": message.id, "qualified_id": qualified_id(message)}
        (unfinished,) = self._connection.execute(IS_UNFINISHED, delivery | dead_letter).fetchone()

        unread = stored.seq > cursor and stored.only_group in (None, group)
        if unfinished or unread:  # the group will receive it anyway
            return
        self._connection.execute(REDELIVER, (group_id, position, stored.seq, REQUEUED))


def _is_from_another_run(message: Message, stored: _Stored) -> bool:
    """Return whether two runs of a handler for one cause have created these copies. A relay's repeat keeps its time."""
    has_same_cause = stored.causation_id is not None and message.causation_id == stored.causation_id
    is_from_outbox = message.sequence is not None
    return (is_derived_id(message.id) or (has_same_cause and is_from_outbox)) and rfc3339(message.time) != stored.time


def _namespace(*names: str | None) -> int:
    digest = blake2b(json.dumps(names).encode(), digest_size=7).digest()
    return -1 - int.from_bytes(digest)
