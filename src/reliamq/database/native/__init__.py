"""Native connections: transactions on asyncpg or psycopg, without SQLAlchemy between the user's code and the driver.

    pool ─► link (one server connection) ─► transaction ─► `reliamq.database.fence.loan` ─► the user's code

The code is written once, as coroutines. Those of a synchronous link block instead of suspending, and `run_blocking`
runs them without an event loop. A driver is imported only when it is used.
"""

from reliamq.database.native.blocking import run_blocking as run_blocking
from reliamq.database.native.pool import NativePool as NativePool, require_postgresql as require_postgresql
from reliamq.database.native.transaction import (
    NativeSource as NativeSource,
    NativeTransaction as NativeTransaction,
)
