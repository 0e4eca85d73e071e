"""The stored form of a saga instance, of its timeouts and of its history. Times are seconds since the Unix epoch."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple
from uuid import UUID

from pydantic import BaseModel, ConfigDict

from reliamq.spi.arguments import shown

__all__ = [
    "MAX_ID_CHARACTERS",
    "InstanceRecord",
    "Outcome",
    "PendingTimeout",
    "SagaId",
    "SagaTimeout",
    "dump_timeouts",
    "load_timeouts",
    "stored_id",
]

SagaId = str | int | UUID
MAX_ID_CHARACTERS = 200


class Outcome(StrEnum):
    """What a step in the history of an instance did."""

    STARTED = "started"
    """The `start` function ran."""
    HANDLED = "handled"
    """An `on` or `timeout` function ran."""
    COMPLETED = "completed"
    """A function completed the instance. If this is step 1, it also started it."""
    LATE = "late"
    """An `after_completion` function ran."""
    SKIPPED = "skipped"
    """A timeout arrived that was no longer pending."""


class PendingTimeout(NamedTuple):
    """A timeout that is set.

    Attributes:
        id: The id of its delayed message in the outbox.
        due_at: When it is due.
        body: Its model as JSON.
    """

    id: str
    due_at: float
    body: str


class SagaTimeout(BaseModel):
    """The message that says that a timeout is due. The timeout's own fields stay in the instance's row.

    Attributes:
        saga_id: The id of the instance.
        type: The message type of the timeout's model, followed by `#NAME` if the timeout has a name.
        timeout_id: The `PendingTimeout.id`. The message is skipped unless the instance still has this timeout.
    """

    model_config = ConfigDict(frozen=True, defer_build=True)

    saga_id: str
    type: str
    timeout_id: str


@dataclass(frozen=True, slots=True)
class InstanceRecord:
    """The row of an instance.

    Attributes:
        state: The state as JSON.
        version: The version of the saga that wrote the state.
        timeouts: The pending timeouts by `SagaTimeout.type`.
        steps: The number of the last step in its history.
        started_at: When the first step ran.
        updated_at: When the last step ran.
        completed_at: When it was completed, or None while it is open.
    """

    state: str = field(repr=False)  # error trackers send the repr of local variables
    version: int
    timeouts: Mapping[str, PendingTimeout] = field(repr=False)
    steps: int
    started_at: float
    updated_at: float
    completed_at: float | None


def dump_timeouts(timeouts: Mapping[str, PendingTimeout]) -> str:
    """Return the value of the column `timeouts`."""
    return json.dumps({name: timeout._asdict() for name, timeout in timeouts.items()})


def load_timeouts(text: str) -> dict[str, PendingTimeout]:
    """Read the column `timeouts`."""
    stored = json.loads(text)
    return {name: PendingTimeout(entry["id"], entry["due_at"], entry["body"]) for name, entry in stored.items()}


def stored_id(value: object) -> str:
    """Return the text under which an instance is stored, so `7` and `"7"` are the same instance.

    Raises:
        ValueError: The value cannot be an id.
    """
    if isinstance(value, str):
        text = str.__str__(value)  # the value of an enum member, and not its name
    elif isinstance(value, int) and not isinstance(value, bool):
        text = int.__repr__(value)
    elif isinstance(value, UUID):
        text = str(value)
    else:
        raise ValueError(f"must be a string, an integer or a UUID, not {shown(value)}")

    # MySQL and MariaDB ignore trailing spaces, even in a binary collation
    if not (0 < len(text) <= MAX_ID_CHARACTERS and text.isprintable()) or text.endswith(" "):
        expected = f"1 to {MAX_ID_CHARACTERS} printable characters without a trailing space"
        raise ValueError(f"must be {expected}, not {shown(text)}")
    return text
