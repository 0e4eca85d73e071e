"""Arranges the history of a message as a sequence of steps."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from reliamq.history.results import GroupOutcome, GroupState, MessageHistory, MessageState

__all__ = ["TONES", "TimelineStep", "timeline_of"]

TONES: dict[str, str] = {
    MessageState.DELAYED: "",
    MessageState.UNSENT: "warn",
    MessageState.PARKED: "bad",
    MessageState.SENT: "good",
    MessageState.UNRECORDED: "",
    GroupState.HANDLED: "good",
    GroupState.SKIPPED: "",
    GroupState.DEAD: "bad",
    GroupState.DROPPED: "",
    GroupState.PENDING: "warn",
    GroupState.RETRYING: "warn",
    GroupState.MISSING: "bad",
    GroupState.UNKNOWN: "",
}
"""The CSS class of each state."""

EXPLANATIONS = {
    GroupState.PENDING: "The group has not reached the message yet.",
    GroupState.MISSING: "The broker will not deliver the message. Its publisher can repair that.",
}
NEVER = datetime.max.replace(tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class TimelineStep:
    """Something that has happened to a message, or its current state.

    Attributes:
        tone: Its CSS class.
        outcome: The group in which it happened, or None on the publishing side.
        retry_at: When the next attempt of a retrying message is due.
        elapsed_seconds: The time since the message was created.
    """

    label: str
    tone: str
    at: datetime | None = None
    detail: str = ""
    outcome: GroupOutcome | None = None
    retry_at: datetime | None = None
    elapsed_seconds: float | None = None


def timeline_of(message: MessageHistory) -> list[TimelineStep]:
    """Return the steps of the publisher, and then those of all groups by time."""
    # Not sorted together, because a handler can start before the relay has recorded the broker's confirmation
    consuming = [step for outcome in message.groups for step in _group_steps(outcome)]
    steps = [*_publishing_steps(message), *sorted(consuming, key=lambda step: step.at or NEVER)]

    start = message.created_at
    if start is None:
        return steps
    return [
        replace(step, elapsed_seconds=(step.at - start).total_seconds()) if step.at and step.at > start else step
        for step in steps
    ]


def _publishing_steps(message: MessageHistory) -> Iterator[TimelineStep]:
    state = message.state
    if state is MessageState.UNRECORDED:
        detail = "No outbox has a row for it. It was published directly, or outbox.keep does not retain it."
        yield TimelineStep("Published", "", message.created_at, detail)
        return

    yield TimelineStep("Created", "good", message.created_at)
    if message.due_at is not None:
        yield TimelineStep("Due", "" if state is MessageState.DELAYED else "good", message.due_at)

    if state is MessageState.SENT:
        yield TimelineStep("Sent", TONES[state], message.sent_at)
    elif state is MessageState.PARKED:
        yield TimelineStep("Parked", TONES[state], message.parked_at, message.error or "")
    elif state is MessageState.UNSENT:
        yield TimelineStep("Unsent", TONES[state], None, message.error or "It is waiting for a relay.")


def _group_steps(outcome: GroupOutcome) -> Iterator[TimelineStep]:
    for failure in outcome.failures:
        yield TimelineStep(f"Attempt {failure.number} failed", "warn", failure.at, failure.error, outcome)

    # A dead letter is created just before its last attempt is recorded
    at = outcome.at and max([outcome.at, *(failure.at for failure in outcome.failures)])
    detail = outcome.detail or EXPLANATIONS.get(outcome.state, "")
    retry_at = outcome.failures[-1].retry_at if outcome.state is GroupState.RETRYING and outcome.failures else None
    yield TimelineStep(outcome.state.capitalize(), TONES[outcome.state], at, detail, outcome, retry_at)
