"""Describes the losses that checkpoints reveal."""

from __future__ import annotations

from reliamq.durability.reporting import DatabaseLossReporter
from reliamq.parts.data_loss import DatabaseLoss
from reliamq.stores.lock_table.checkpoint_state import DatabaseState, is_outbox
from reliamq.topics.groups import GroupKey

__all__ = ["describe_gap", "find_database_loss", "report_database_loss", "subject_of"]

OUTBOX_ADVICE = (
    ". Consumers may have applied messages of lost transactions, so advance the database's sequences past the lost "
    "values"
)


def find_database_loss(group: GroupKey, expected: int, state: DatabaseState, lead: float) -> DatabaseLoss | None:
    """Return a loss if the database lacks a checkpoint that was reserved before `state` was read."""
    stored = state.reserved.get(group, 0)
    if stored >= expected:
        return None

    return DatabaseLoss(
        subject=subject_of(group),
        evidence=describe_gap(stored, expected) + (OUTBOX_ADVICE if is_outbox(group) else ""),
        survived_until=min(stored / 1000 - lead, state.now) if stored else None,
        age_seconds=state.now - expected / 1000,
        noticed_at=state.now,
    )


def report_database_loss(
    reporter: DatabaseLossReporter, group: GroupKey, expected: int, state: DatabaseState
) -> DatabaseLoss | None:
    """Log and return the result of `find_database_loss`."""
    loss = find_database_loss(group, expected, state, state.lead)
    if loss is not None:
        reporter.report(loss)
    return loss


def subject_of(group: GroupKey) -> str:
    """Return the owner of a checkpoint, for a report."""
    topic, name = group
    if is_outbox(group):
        return f"the relay of topic '{topic}'" if topic else "the relay"
    return f"topic '{topic}', group '{name}'"


def describe_gap(stored: int, expected: int) -> str:
    """Return the evidence of a loss, for a report."""
    return f"its checkpoint went back by {(expected - stored) / 1000:.1f} s" if stored else "its checkpoint is gone"
