"""The application's databases, and its stores for leases, locks, pauses and rate limits.

Three tables hold several kinds of rows. Each has one store: `lock_table`, `progress_table` and `group_table`.

Importing this package does not load SQLAlchemy, so that an application without a database starts faster.
"""

from reliamq.stores.contract import (
    Databases as Databases,
    InboxFactory as InboxFactory,
    OutboxOpener as OutboxOpener,
    Relays as Relays,
    SessionSource as SessionSource,
    relay_options as relay_options,
    require_database as require_database,
)
from reliamq.stores.single import SingleDatabase as SingleDatabase
