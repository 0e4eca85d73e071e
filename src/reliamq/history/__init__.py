"""Message history and reconciliation: compares what outboxes have sent with what consumer groups have applied.

History answers what has happened to one message. Reconciliation asks the same of every sent message, and can send the
missing ones again. Both combine three sources: the sent rows of an outbox, the records of each consuming service, and
what the broker still has for each group. A message is missing only if all three prove it. Any doubt makes it unknown.

The subpackages, from the lowest layer up:

- `storage` reads the records of a service, from its database or through its dashboard.
- `recording` writes what the outbox and the inbox do not show: the groups with their handlers, failed attempts, and
  dropped or replayed dead letters.
- `tracking` determines the state of a message in a group. Start with its `decision`, which has the rules and no I/O.
- `resending` sends messages again, in a repair, a replay or a backfill.
- `lookup` finds messages by id, key or correlation id.
- `reconciliation` checks all messages of a time range, on demand or continuously.
- `retention` deletes expired sent rows, except those that a repair may still need.

`extension` connects them to the application, which they see as a `HistoryContext`. `results` has the public types.
The history tables have their stores in `reliamq.stores`, and `reliamq.group_catalog` says which groups are known.

Importing this package does not load SQLAlchemy. Only the names in `__all__` are public.
"""

from reliamq.brokers.groups import UncheckedGroup as UncheckedGroup
from reliamq.history.results import (
    AffectedGroup as AffectedGroup,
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
    "AffectedGroup",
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
