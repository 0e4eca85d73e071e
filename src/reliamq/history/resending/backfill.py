"""Decides what a backfill does with one past message. Nothing here does I/O.

Unlike an outbox replay, a backfill also sends what is older than the group or its handler.
"""

from __future__ import annotations

from reliamq.history.resending.choice import Choice
from reliamq.history.results import GroupState
from reliamq.history.tracking.decision import Expectation, Sending, Verdict
from reliamq.history.tracking.deploys import BEFORE_DEPLOY
from reliamq.history.tracking.groups import OLDER_THAN_GROUP, Group
from reliamq.history.tracking.reused_ids import REUSED

__all__ = ["choose_for_backfill"]

NO_INBOX = "the handler is repeatable or is not recorded, so nothing shows whether the group has had the messages"
EXPIRED = "they are older than the inbox window, so the group may have handled and forgotten them"
CHANGED = "the handler's effects or inbox window have changed since they were sent"
UNREADABLE = "the broker or a database cannot be read"


def choose_for_backfill(
    verdict: Verdict,
    sending: Sending,
    group: Group,
    message_type: str,
    expectation: Expectation,
    now: float,
    *,
    is_complete: bool,
) -> tuple[Choice, str]:
    """Return what to do with a message, and why if it is held back.

    Args:
        verdict: The state of the message in the group.
        sending: When it was sent.
        group: The group.
        message_type: The type of the message.
        expectation: What the absence of a record means.
        now: The local time.
        is_complete: Whether the broker and every database could be read.
    """
    is_older = verdict in (OLDER_THAN_GROUP, BEFORE_DEPLOY)
    if verdict.state is GroupState.MISSING:
        return Choice.SEND, ""
    if verdict is REUSED or not (is_older or verdict.state is GroupState.UNKNOWN):
        return Choice.OMIT, ""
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
