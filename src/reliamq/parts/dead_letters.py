"""Turns what is known about a dead letter into texts that a broker stores beside its message, and back."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import TypeVar

from reliamq.parts.tracebacks import shortened
from reliamq.spi.contracts import DeadLetterRecord
from reliamq.spi.messages import Message
from reliamq.spi.outcomes import Outcome, Rejection, RejectionReason

__all__ = ["encode_each", "facts_of", "record_of"]

T = TypeVar("T")


def encode_each(
    records: Sequence[DeadLetterRecord], encode: Callable[[DeadLetterRecord], T], why: str
) -> tuple[dict[int, T], dict[int, Outcome]]:
    """Return the encoded dead letters, and a rejection wherever `encode` raises ValueError, both by index."""
    encoded, rejected = dict[int, T](), dict[int, Outcome]()
    for index, record in enumerate(records):
        try:
            encoded[index] = encode(record)
        except ValueError as error:
            rejected[index] = Rejection(record.message.id, RejectionReason.INVALID, f"{why}: {error}", error)
    return encoded, rejected


def facts_of(record: DeadLetterRecord, *, longest: int) -> dict[str, str]:
    """Return what is known about a dead letter, as texts to store beside its message.

    longest: how many bytes the reason may have, and how many the traceback.  A longer reason loses its end, and a
        longer traceback its least useful parts, because a broker might refuse the message with a huge text.
    """
    return {
        "handler": record.handler,
        "reason": record.reason.encode(errors="backslashreplace")[:longest].decode(errors="ignore"),
        "traceback": shortened(record.traceback, longest),
        "attempts": str(record.attempts),
        "died-at": record.died_at.isoformat(),
        "position": record.position,
    }


def record_of(message: Message, group: str, facts: Mapping[str, str]) -> DeadLetterRecord:
    """Make a dead letter from `facts`, which `facts_of` made.  Raises KeyError or ValueError for others."""
    return DeadLetterRecord(
        message=message,
        group=group,
        handler=facts["handler"],
        reason=facts["reason"],
        traceback=facts["traceback"],
        attempts=int(facts["attempts"]),
        died_at=datetime.fromisoformat(facts["died-at"]),
        position=facts["position"],
    )
