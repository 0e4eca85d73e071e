"""Converts the metadata of a dead letter to and from strings that a broker stores with the message."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime

from reliamq.parts.tracebacks import shortened
from reliamq.spi.contracts import DeadLetterRecord
from reliamq.spi.messages import Message
from reliamq.spi.outcomes import Outcome, Rejection, RejectionReason

__all__ = ["encode_each", "facts_of", "record_of"]


def encode_each[T](
    records: Sequence[DeadLetterRecord], encode: Callable[[DeadLetterRecord], T], why: str
) -> tuple[dict[int, T], dict[int, Outcome]]:
    """Encode dead letters.

    Args:
        records: The dead letters.
        encode: Encodes one record.
        why: The start of the detail of a rejection.

    Returns:
        The encoded records, and a rejection for each record for which `encode` raised `ValueError`, both by index.
    """
    encoded = dict[int, T]()
    rejected = dict[int, Outcome]()
    for index, record in enumerate(records):
        try:
            encoded[index] = encode(record)
        except ValueError as error:
            rejected[index] = Rejection(record.message.id, RejectionReason.INVALID, f"{why}: {error}", error)
    return encoded, rejected


def facts_of(record: DeadLetterRecord, *, longest: int) -> dict[str, str]:
    """Return the metadata of a dead letter as strings.

    Args:
        record: The dead letter.
        longest: The maximum size in bytes of the reason, and of the traceback, so that the broker does not reject the
            message. A longer reason is truncated, and a longer traceback loses its least useful parts.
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
    """Build a dead letter from the result of `facts_of`.

    Raises:
        KeyError: A field is missing from `facts`.
        ValueError: A field is invalid.
    """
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
