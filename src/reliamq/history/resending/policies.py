"""Decides what an outbox replay or a backfill does with one message for one group. Nothing here does I/O."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from reliamq.history.results import GroupState
from reliamq.history.tracking.decision import Expectation, Sending, Verdict
from reliamq.history.tracking.deploys import BEFORE_DEPLOY
from reliamq.history.tracking.groups import NO_HANDLER, OLDER_THAN_GROUP, Group
from reliamq.history.tracking.reused_ids import DIVERGED, REVIEWED
from reliamq.history.tracking.tracker import OTHER_GROUP

__all__ = ["Choice", "Decision", "Facts", "choose_for_backfill", "choose_for_replay", "tolerates_broadcast"]

DELIVERY_SECONDS = 86_400.0
"""An inbox row must last this much longer to be trusted with a copy, which may wait in the outbox or in a backlog."""

NO_INBOX = "the handler is repeatable or is not recorded, so nothing shows whether the group has had the messages"
EXPIRED = "they are older than the inbox window, so the group may have handled and forgotten them"
CHANGED = "the handler's effects or inbox window have changed since they were sent"
UNREADABLE = "the broker or a database cannot be read"


class Facts(NamedTuple):
    """What is known about one message in one group.

    Attributes:
        verdict: The state of the message in the group.
        sending: When it was sent.
        expectation: What the absence of a record means.
        now: The local time.
        is_complete: Whether the broker and every database could be read.
    """

    verdict: Verdict
    sending: Sending
    expectation: Expectation
    now: float
    is_complete: bool


class Choice(Enum):
    """What to do with a message."""

    SEND = auto()
    """The group may need it, and no effect can repeat unless the handler is repeatable."""
    OMIT = auto()
    """The group has settled it, never had to handle it, or will get it anyway."""
    HOLD = auto()
    """The group may have settled it, so it is sent only if the operator accepts repeats."""


Decision = tuple[Choice, str]
"""A choice and its reason: the state of a message that is omitted, or why a held one may repeat."""


def choose_for_replay(facts: Facts, *, allow_repeats: bool) -> Decision:
    """Send a missing message, and also an unknown one if a copy is harmless."""
    verdict, sending, expectation, now, is_complete = facts
    if verdict.state is GroupState.MISSING:
        return Choice.SEND, ""
    if verdict in DIVERGED:  # the inbox would discard it again
        return Choice.OMIT, verdict.state

    is_safe = is_complete and expectation.tolerates_copy(sending, now)
    if verdict.state is GroupState.UNKNOWN:
        return (Choice.SEND, "") if is_safe else (Choice.HOLD, verdict.detail)

    # Older messages of the key may run again, and the handler must still end with the latest one
    if expectation.is_repeatable and verdict.state in (GroupState.HANDLED, GroupState.PENDING, GroupState.RETRYING):
        return (Choice.SEND, "") if is_safe or allow_repeats else (Choice.OMIT, verdict.state)
    if verdict.state is GroupState.PENDING and not expectation.has_records and is_safe:
        return Choice.SEND, ""
    return Choice.OMIT, verdict.state


def tolerates_broadcast(facts: Facts) -> bool:
    """Return whether a group that does not need a message would be unharmed by a copy that goes to all groups."""
    verdict, sending, expectation, now, is_complete = facts
    if not is_complete or verdict is REVIEWED:  # a broadcast renews the sent row, which would need another review
        return False
    if verdict.state in (GroupState.HANDLED, GroupState.PENDING):
        return expectation.tolerates_copy(sending, now + DELIVERY_SECONDS)
    return verdict == OTHER_GROUP or verdict == expectation.without_record(now) == NO_HANDLER


def choose_for_backfill(facts: Facts, group: Group, message_type: str) -> Decision:
    """Unlike a replay, also send a message that is older than the group or its handler."""
    verdict, sending, expectation, now, is_complete = facts
    is_older = verdict in (OLDER_THAN_GROUP, BEFORE_DEPLOY)
    if verdict.state is GroupState.MISSING:
        return Choice.SEND, ""
    if verdict in DIVERGED or not (is_older or verdict.state is GroupState.UNKNOWN):
        return Choice.OMIT, verdict.state
    if not is_complete:
        return Choice.HOLD, UNREADABLE

    rows = group.handler_rows(message_type)
    if not rows or not all(row.evidence_seconds for row in rows):
        return Choice.HOLD, NO_INBOX if group.has_service else verdict.detail

    # A message that is older than the handler can only have reached it through an earlier backfill
    handled_after = max(sending.earliest, group.first_seen_at(message_type)) if is_older else sending.earliest
    if any(handled_after < row.changed_at for row in rows):
        return Choice.HOLD, CHANGED
    if now > expectation.recorded_until(handled_after):
        return Choice.HOLD, EXPIRED
    return Choice.SEND, ""
