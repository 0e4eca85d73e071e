"""Decides what an outbox replay does with one message for one group. Nothing here does I/O."""

from __future__ import annotations

from enum import Enum, auto

from reliamq.history.results import GroupState
from reliamq.history.tracking.decision import Expectation, Sending, Verdict
from reliamq.history.tracking.groups import NO_HANDLER
from reliamq.history.tracking.reused_ids import REUSED
from reliamq.history.tracking.tracker import OTHER_GROUP

__all__ = ["Choice", "choose", "tolerates_broadcast"]

DELIVERY_SECONDS = 86_400.0
"""An inbox row must last this much longer to be trusted with a copy, which may wait in the outbox or in a backlog."""


class Choice(Enum):
    """What a replay does with a message."""

    SEND = auto()
    """The group may need it, and no effect can repeat unless the handler is repeatable."""
    OMIT = auto()
    """The group has settled it, never had to handle it, or will get it anyway."""
    HOLD = auto()
    """The group may have settled it, so it is sent only if the operator accepts repeats."""


def choose(
    verdict: Verdict, sending: Sending, expectation: Expectation, now: float, *, is_complete: bool, allow_repeats: bool
) -> Choice:
    """Return what to do with a message. `is_complete` says whether the broker and every database could be read."""
    if verdict.state is GroupState.MISSING:
        return Choice.SEND
    if verdict is REUSED:  # the inbox would discard it again
        return Choice.OMIT

    is_safe = is_complete and expectation.tolerates_copy(sending, now)
    if verdict.state is GroupState.UNKNOWN:
        return Choice.SEND if is_safe else Choice.HOLD

    # Older messages of the key may run again, and the handler must still end with the latest one
    if expectation.is_repeatable and verdict.state in (GroupState.HANDLED, GroupState.PENDING, GroupState.RETRYING):
        return Choice.SEND if is_safe or allow_repeats else Choice.OMIT
    if verdict.state is GroupState.PENDING and not expectation.has_records and is_safe:
        return Choice.SEND
    return Choice.OMIT


def tolerates_broadcast(verdict: Verdict, sending: Sending, expectation: Expectation, now: float) -> bool:
    """Return whether a group that does not need a message would be unharmed by a copy that goes to all groups."""
    if verdict.state in (GroupState.HANDLED, GroupState.PENDING):
        return expectation.tolerates_copy(sending, now + DELIVERY_SECONDS)
    return verdict == OTHER_GROUP or verdict == expectation.without_record(now) == NO_HANDLER
