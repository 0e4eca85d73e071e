"""Encodes a message's attempt counts, as a ledger record or as headers for its time in the delay queues."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from dataclasses import replace

from pydantic import TypeAdapter

from reliamq.parts.attempts import NONE, Attempts
from reliamq_rabbitmq.wire.records import INTERNAL_PREFIX, parse_number

__all__ = ["decode_attempt_headers", "decode_attempts_record", "encode_attempt_headers", "encode_attempts_record"]

FAILURES_HEADER = INTERNAL_PREFIX + "failures"
CRASHES_HEADER = INTERNAL_PREFIX + "crashes"
DUE_HEADER = INTERNAL_PREFIX + "due"
AT_HEADER = INTERNAL_PREFIX + "at"
ATTEMPTS_ADAPTER = TypeAdapter(Attempts)


def encode_attempts_record(message_id: str, attempts: Attempts, *, member: str, writer: str = "") -> bytes:
    """Encode a message's attempts as a ledger record.

    Args:
        message_id: Identifies the message in the ledger.
        attempts: The state to store.
        member: The id of the consumer that owns the partition.
        writer: An id by which that consumer recognizes its own records.
    """
    stored = {
        "id": message_id,
        "failures": attempts.failures,
        "crashes": attempts.crashes,
        "begun": attempts.begun,
        "apart": attempts.gave_way,
        "due": attempts.due,
        "redelivered": attempts.redelivered,
        "by": member if attempts.begun else "",
        "at": time.time(),
        "writer": writer,
    }
    return json.dumps(stored).encode()


def decode_attempts_record(record: bytes, *, member: str) -> tuple[str, Attempts, str]:
    """Decode a ledger record. An attempt that another consumer began and did not end counts as a crash.

    Args:
        record: The result of `encode_attempts_record`.
        member: The id of the consumer that reads the record.

    Returns:
        The message id, its attempts, and the id of the writer.

    Raises:
        ValueError: The record is malformed.
    """
    stored = json.loads(record)
    if not isinstance(stored, dict) or not isinstance(stored.get("id"), str):
        raise ValueError(f"not an attempts record: {record[:100]!r}")

    stored["gave_way"] = stored.get("apart", False)
    attempts = ATTEMPTS_ADAPTER.validate_python(stored)  # ignores fields that later versions add
    due = _limit_clock_skew(attempts.due, parse_number(str(stored.get("at"))))
    if attempts.begun and stored.get("by") != member:
        attempts = replace(attempts, begun=False, crashes=attempts.crashes + 1)

    return stored["id"], replace(attempts, due=due), str(stored.get("writer", ""))  # early versions wrote no writer


def encode_attempt_headers(attempts: Attempts, *, at: float) -> dict[str, str]:
    """Encode a message's attempts as headers, which travel with it through the delay queues.

    Args:
        attempts: The state to store.
        at: The Unix time at which the message returns to its own queue, where it waits out the rest of the delay.
    """
    return {
        FAILURES_HEADER: str(attempts.failures),
        CRASHES_HEADER: str(attempts.crashes),
        DUE_HEADER: str(attempts.due),
        AT_HEADER: str(at),
    }


def decode_attempt_headers(headers: Mapping[str, object]) -> Attempts:
    """Decode the headers that `encode_attempt_headers` wrote, or return `NONE` if there are none."""
    if DUE_HEADER not in headers:
        return NONE

    failures = parse_number(headers.get(FAILURES_HEADER))
    crashes = parse_number(headers.get(CRASHES_HEADER))
    due = _limit_clock_skew(parse_number(headers.get(DUE_HEADER)), parse_number(headers.get(AT_HEADER)))
    return Attempts(int(failures), int(crashes), gave_way=True, due=due)


def _limit_clock_skew(due: float, at: float) -> float:
    """Convert a due time from the writer's clock to this process's clock.

    The writer's clock may be ahead, but the remaining delay is never longer than `due - at`.

    Args:
        due: When the message is due, in the writer's Unix time.
        at: When the message started to wait in its own queue, in the writer's Unix time.
    """
    return min(due, time.time() + max(0.0, due - at))
