"""Stores the attempts at a message in a ledger, or in its headers while it waits in another queue for its retry."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from dataclasses import replace

from pydantic import TypeAdapter

from reliamq.parts.attempts import NONE, Attempts
from reliamq_rabbitmq.wire.records import OURS, number_in

__all__ = ["attempts_in", "headers_of_attempts", "read_record", "record_of_attempts"]

FAILURES, CRASHES, DUE, AT = "failures", "crashes", "due", "at"
STORED = TypeAdapter(Attempts)


def record_of_attempts(message_id: str, attempts: Attempts, *, member: str, writer: str = "") -> bytes:
    """Return the record that stores the attempts at a message in the ledger of its share.

    member: the id of the member that has the share.  writer: an id by which this member knows its own records.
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


def read_record(record: bytes, *, member: str) -> tuple[str, Attempts, str]:
    """Return what `record_of_attempts` stored in a record: a message's id, its attempts, and `writer`.

    member: the id of the member that reads.  An attempt that another member began and did not end counts as a crash.
    Raises ValueError if the record holds something else.
    """
    stored = json.loads(record)
    if not isinstance(stored, dict) or not isinstance(stored.get("id"), str):
        raise ValueError(f"no attempts: {record[:100]!r}")
    stored["gave_way"] = stored.get("apart", False)
    attempts = STORED.validate_python(stored)  # a later version may know more
    due = _corrected(attempts.due, number_in(str(stored.get("at"))))
    if attempts.begun and stored.get("by") != member:  # another member began it and did not end it
        attempts = replace(attempts, begun=False, crashes=attempts.crashes + 1)
    return stored["id"], replace(attempts, due=due), str(stored.get("writer", ""))  # early versions wrote no writer


def headers_of_attempts(attempts: Attempts, *, at: float) -> dict[str, str]:
    """Return headers that store the attempts at a message while it waits in another queue.

    at: when the message comes back to its own queue, in Unix time.  There it waits for the rest of the time.
    """
    facts = {FAILURES: attempts.failures, CRASHES: attempts.crashes, DUE: attempts.due, AT: at}
    return {OURS + name: str(value) for name, value in facts.items()}


def attempts_in(headers: Mapping[str, object]) -> Attempts:
    """Return the attempts that `headers_of_attempts` wrote into headers, or `NONE`."""
    if OURS + DUE not in headers:
        return NONE
    failures, crashes, due, at = (number_in(headers.get(OURS + name)) for name in (FAILURES, CRASHES, DUE, AT))
    return Attempts(int(failures), int(crashes), gave_way=True, due=_corrected(due, at))


def _corrected(due: float, at: float) -> float:
    """Return when a message is due, in Unix time by the clock of this process.

    due: the same by the clock of another process, which may be wrong.
    at: the time, by that clock, from which the message waits in its own queue until `due`.
    """
    # The other clock may be wrong.  But from `at` on the message had to wait `due - at` seconds.  So it waits no
    # longer than that from now.
    return min(due, time.time() + max(0.0, due - at))
