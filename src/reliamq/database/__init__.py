"""Engine setup for the supported SQL databases, and helpers that hide the differences between them.

All timestamps come from the database clock (O8). The outbox and the idempotency stores define their own tables.

    engines.py, pools.py, elastic_pool.py    create engines, share them, and size their pools
    connecting/, sqlite/, urls.py            open connections
    access.py                                the isolation level, and connections for reading
    safeguards/                              protect an engine's transactions
    inserts/                                 the fast path of the outbox and the inbox
    autocommit/                              single statements of relays and other background work
    schema/                                  table definitions, and checks of a database
    sessions/, native/, session_state/       the user's sessions and driver connections
    fence/                                   keeps a handler from ending its transaction
"""

from reliamq.database.engines import open_engine as open_engine, open_sync_engine as open_sync_engine
from reliamq.database.faults import (
    has_failed as has_failed,
    is_about_values as is_about_values,
    is_retriable as is_retriable,
    lacks_table as lacks_table,
    permanent_errors as permanent_errors,
)
from reliamq.database.safeguards.rollbacks import was_rolled_back as was_rolled_back
from reliamq.database.schema.names import full_name as full_name, name_of as name_of, renamed as renamed
from reliamq.database.schema.tables import (
    BY_BYTES as BY_BYTES,
    LARGE_BINARY as LARGE_BINARY,
    MYSQL as MYSQL,
    create_alone as create_alone,
    create_missing_tables as create_missing_tables,
    has_table as has_table,
    now_seconds as now_seconds,
)
from reliamq.database.sqlite.configuration import (
    READING as READING,
    REPEATED as REPEATED,
    wait_for_writers as wait_for_writers,
)

lasting_faults = permanent_errors
"""The released name of `permanent_errors`."""
