"""Runs frequent PostgreSQL statements on the driver, in one round trip each: no ping, BEGIN, SET or COMMIT.

SQLAlchemy compiles each statement once, and its pool provides the connection. A connection outside the pool would be a
second one to each idle tenant database, where the relay and the monitoring share one, and would exceed the pool limit
of an engine that the user has passed in. The engine's statement listeners do not see these statements.

Outside an explicit transaction the server commits without waiting for the client, so a frozen relay holds no row locks.
For that, a statement that locks rows must have a small result: the server sends it before it commits.
"""

from reliamq.database.autocommit.connection import (
    Autocommit as Autocommit,
    AutocommitConnection as AutocommitConnection,
    Executor as Executor,
    reader_of as reader_of,
)
