"""Message history and reconciliation: compares what outboxes have sent with what consumer groups have applied.

Importing this package does not load SQLAlchemy. Only the names in `__all__` are public.
"""

from reliamq.brokers.groups import UncheckedGroup as UncheckedGroup
from reliamq.history.results import (
    FailedAttempt as FailedAttempt,
    GroupOutcome as GroupOutcome,
    GroupState as GroupState,
    GroupTotals as GroupTotals,
    History as History,
    MessageHistory as MessageHistory,
    MessageState as MessageState,
    Reconciliation as Reconciliation,
    ReconciliationStatus as ReconciliationStatus,
)

__all__ = [
    "FailedAttempt",
    "GroupOutcome",
    "GroupState",
    "GroupTotals",
    "History",
    "MessageHistory",
    "MessageState",
    "Reconciliation",
    "ReconciliationStatus",
    "UncheckedGroup",
]
