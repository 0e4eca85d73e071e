"""Compares a message that was skipped as a duplicate with the pending message that has its id.

No consumer ever sees the skipped message, so a reused id can only be reported here.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import replace
from functools import cache
from typing import Any

from sqlalchemy import Select, Table, bindparam, select

from reliamq.database import MYSQL
from reliamq.parts.identity import is_derived_id
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.spi import InvalidMessage, Message, Undecodable
from reliamq.topics.codec import Codec

__all__ = ["compare_with_pending", "select_pending"]

logger = logging.getLogger("reliamq.outbox")
_throttle = LogThrottle()

OTHER_TYPE = (
    "a message of another type is pending in the outbox with this id, so this one is not a duplicate and was not "
    "added; give each type its own id, such as 'order-2-cancelled'"
)
REUSED = (
    "topic '%s': message %s was not added, because its id is reused: a message with this id and another key or body is "
    "pending in the outbox; unless it only repeats the first message, publish it again with a new id"
)
CHANGED = (
    "topic '%s': a repeated step has sent message %s again with another key or body (%d since the last report); the "
    "first version stands, so check whether the sender has stored values that differ from it"
)
UNREADABLE = "topic '%s': message %s was skipped as a duplicate, but cannot be compared with the pending message: %s"


@cache
def select_pending(table: Table, dialect: str) -> Select[Any]:
    """Return the query for `compare_with_pending`. Its parameters are `topic` and `message_id`.

    On PostgreSQL it finds nothing if a relay has removed the row since the INSERT. The caller then repeats the INSERT,
    so that consumers can compare the two messages.
    """
    row = table.c
    query = select(row.type, row.key, row.content_type, row.body)
    query = query.where(row.message_id == bindparam("message_id"), row.topic == bindparam("topic"))
    # MySQL's snapshot may be older than the row, which the INSERT has already locked
    return query.with_for_update() if dialect in MYSQL else query


def compare_with_pending(skipped: Message, pending_row: Iterable[Any], codec: Codec) -> None:
    """Log a skipped message whose key or body differs, as an inbox does once the first message has been sent.

    Raises:
        InvalidMessage: The types differ. Consumers would handle both messages, but the table cannot hold both.
    """
    message_type, key, content_type, body = pending_row
    if message_type != skipped.type:
        raise InvalidMessage(skipped.topic, skipped.id, OTHER_TYPE)

    pending = replace(skipped, content_type=content_type, body=bytes(body))
    has_same_key = bytes(key or b"") == (skipped.key or b"")
    try:
        # Two encryptions of one body differ
        if has_same_key and codec.unwrap_offline(pending).body == codec.unwrap_offline(skipped).body:
            return
    except Undecodable as error:
        logger.warning(UNREADABLE, skipped.topic, skipped.id, error)
        return

    if not is_derived_id(skipped.id):
        logger.error(REUSED, skipped.topic, skipped.id)
    elif count := _throttle.admit(skipped.topic):
        logger.warning(CHANGED, skipped.topic, skipped.id, count)
