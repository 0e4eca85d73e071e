"""Deduplication: turns at-least-once delivery into exactly-once effects for each consumer group (I1–I5).

There is one guard for each value of `effects=`, and there are stores for leases and locks. A *processed id* records
that a group has handled a message. It is deleted once the message can no longer be redelivered.
"""

from reliamq.handlers.repeatable import RepeatableGuard as RepeatableGuard
from reliamq.idempotency.cleaning import check_window as check_window, run_cleaning as run_cleaning
from reliamq.idempotency.inbox import TransactionGuard as TransactionGuard
from reliamq.idempotency.lease import LeaseGuard as LeaseGuard
from reliamq.idempotency.locks import SqlLock as SqlLock
from reliamq.idempotency.memory import MemoryLeaseStore as MemoryLeaseStore
from reliamq.idempotency.sql_lease import SqlLeaseStore as SqlLeaseStore
from reliamq.idempotency.tables import (
    create_tables as create_tables,
    create_tables_async as create_tables_async,
    metadata as metadata,
)
from reliamq.idempotency.versions import is_conflict as is_conflict, retry_on_conflict as retry_on_conflict
