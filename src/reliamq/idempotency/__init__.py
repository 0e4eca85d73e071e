"""Deduplication: turns at-least-once delivery into exactly-once effects for each consumer group (I1–I5).

There is one guard for each value of `effects=`, and there are stores for leases and locks. A *processed id* records
that a group has handled a message. It is deleted once the message can no longer be redelivered.
"""

from reliamq.database.conflicts import is_conflict
from reliamq.handlers.repeatable import RepeatableGuard
from reliamq.idempotency.tables import create_tables, create_tables_async, metadata
from reliamq.idempotency.versions import retry_on_conflict
lazy from reliamq.idempotency.cleaning import check_window, run_cleaning
lazy from reliamq.idempotency.inbox import TransactionGuard
lazy from reliamq.idempotency.lease import LeaseGuard
lazy from reliamq.idempotency.memory import MemoryLeaseStore
lazy from reliamq.idempotency.sql_lease import SqlLeaseStore
lazy from reliamq.stores.lock_table.locks import SqlLock  # the name was released here

__all__ = [
    "LeaseGuard",
    "MemoryLeaseStore",
    "RepeatableGuard",
    "SqlLeaseStore",
    "SqlLock",
    "TransactionGuard",
    "check_window",
    "create_tables",
    "create_tables_async",
    "is_conflict",
    "metadata",
    "retry_on_conflict",
    "run_cleaning",
]
