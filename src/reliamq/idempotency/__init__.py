"""Makes a message take effect once for each group, however often it is delivered (I1–I5).

There is a guard for each value of `effects=`, and there are stores for leases and for locks.  A *mark* records that a
group has processed a message.  It is removed when the message cannot come again.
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
