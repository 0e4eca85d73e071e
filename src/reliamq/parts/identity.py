"""Tells apart the messages that share an id, such as `Placed` and `Cancelled` with the id of their order."""

from __future__ import annotations

import json
import re
from datetime import datetime
from hashlib import blake2b

from reliamq.spi.contracts import DeadLetterRecord
from reliamq.spi.messages import Message

__all__ = [
    "TENANT_HEADER",
    "DeadLetterVersion",
    "MessageIdentity",
    "fingerprint_of",
    "identity_of",
    "is_derived_id",
    "qualified_id",
    "version_of",
]

DERIVED_ID = re.compile(r"([^/]+/)?[0-9a-f]{8}-[0-9a-f]{4}-8[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}")
TENANT_HEADER = "tenant"

MessageIdentity = tuple[str, str | None, str, str]
"""The topic, the tenant, the type and the id."""
DeadLetterVersion = tuple[str, str, str, datetime]


def identity_of(message: Message) -> MessageIdentity:
    """Return what a message shares with its duplicates. The inbox compares the same fields."""
    return message.topic, message.headers.get(TENANT_HEADER), message.type, message.id


def fingerprint_of(message: Message) -> str:
    """Return a hash that distinguishes the dead letters of one topic, group and id.

    It covers the body too, because a dead letter may be the only copy of a message whose id was reused by mistake.
    Brokers store the result, so the derivation must never change.
    """
    digest = blake2b(json.dumps([message.headers.get(TENANT_HEADER), message.type]).encode(), digest_size=12)
    digest.update(message.body)
    return digest.hexdigest()


def qualified_id(message: Message) -> str:
    """Return the id under which to store a dead letter if the dead letter of another message has its plain id.

    The plain id is preferred, because versions up to 0.2 look for a dead letter only there.
    """
    return f"{message.id}#{fingerprint_of(message)}"


def version_of(record: DeadLetterRecord) -> DeadLetterVersion:
    """Return what distinguishes a dead letter from all others, including earlier ones of the same message."""
    return record.message.topic, record.group, qualified_id(record.message), record.died_at


def is_derived_id(message_id: str) -> bool:
    """Return whether an id, with or without its tenant, is that of a follow-up that a restore can create again (I7)."""
    return DERIVED_ID.fullmatch(message_id) is not None
