"""Reports a message that is discarded as a duplicate, although it differs from the first message with its id.

Before the message is acknowledged, its guard stores a *reuse record*: a second processed id, with a reserved type. So
the record is as durable as any processed id, expires like one, and can be read wherever the inbox can.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from hashlib import sha256

from reliamq.handlers.fingerprints import fingerprint_in
from reliamq.parts.identity import is_derived_id
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.runtime.text import visible
from reliamq.spi import ProcessedId

__all__ = ["REMEDY", "IdReused", "ReuseLog", "reuse_record", "reuse_record_type"]

logger = logging.getLogger("reliamq.idempotency")

REMEDY = (
    "unless it only repeats the first message, publish it again with a new id. Omit id=, or build it from a value that "
    "never repeats; a database sequence repeats after a restore"
)
REUSED = (
    "topic '%s', group '%s': message %s was not applied, because its id is reused: the group has already handled a "
    "message with this id and another key or body; %s"
)
CHANGED = (
    "topic '%s', group '%s': a repeated step has sent message %s again with another key or body (%d since the last "
    "report); the first version stands, so check whether the sender has stored values that differ from it"
)


class IdReused(Exception):
    """The processed id is stored durably, with the fingerprint of a different message."""


class ReuseLog:
    """Logs the reused ids that one guard finds."""

    def __init__(self) -> None:
        self._throttle = LogThrottle()

    def write(self, identity: ProcessedId) -> None:
        """Log an error for each message, but only an occasional warning for messages with derived ids."""
        subject = (identity.topic, identity.group, visible(identity.message_id))

        if is_derived_id(identity.message_id):
            if count := self._throttle.admit((identity.topic, identity.group)):
                logger.warning(CHANGED, *subject, count)
        elif self._throttle.admit((identity, fingerprint_in(identity))):  # it is tried in a batch, and then alone
            logger.error(REUSED, *subject, REMEDY)


def reuse_record(identity: ProcessedId) -> ProcessedId:
    """Return the processed id which records that `identity` was reused."""
    return replace(identity, message_type=reuse_record_type(identity.message_type))


def reuse_record_type(message_type: str) -> str:
    """Return the type of the reuse records for a message type. It has a hash, because a type can fill its column."""
    return f"reliamq.reused-id.{sha256(message_type.encode()).hexdigest()[:16]}"
