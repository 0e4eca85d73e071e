"""Deduplication: turns at-least-once delivery into exactly-once effects for each consumer group (I1–I5).

There is one guard for each value of `effects=`, and there are stores for leases and locks. A *processed id* records
that a group has handled a message. It is deleted once the message can no longer be redelivered.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from reliamq.database.conflicts import is_conflict
from reliamq.handlers.repeatable import RepeatableGuard
from reliamq.idempotency.cleaning import check_window, run_cleaning
from reliamq.idempotency.inbox import TransactionGuard
from reliamq.idempotency.lease import LeaseGuard
from reliamq.idempotency.memory import MemoryLeaseStore
from reliamq.idempotency.sql_lease import SqlLeaseStore
from reliamq.idempotency.tables import create_tables, create_tables_async, metadata
from reliamq.idempotency.versions import retry_on_conflict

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

if TYPE_CHECKING:
    from reliamq.stores.lock_table.locks import SqlLock
else:

    def __getattr__(name: str) -> object:
        # The name was released here. Its module imports this package, so it is loaded on first use
        if name != "SqlLock":
            raise AttributeError(f"module '{__name__}' has no attribute '{name}'")
        return import_module("reliamq.stores.lock_table.locks").SqlLock
