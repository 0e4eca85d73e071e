"""Wakes relays in other processes when messages were committed, by LISTEN and NOTIFY of PostgreSQL.

This only saves time, because relays poll as well.  It needs a trigger, which has a price: in the whole server, only one
transaction that notifies can commit at a time (``PreCommit_Notify`` in PostgreSQL's ``async.c``).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from sqlalchemy import Connection, Engine, make_url
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.outbox.table import OutboxMessage
from reliamq.outbox.waking import wake_relays
from reliamq.parts.closing import running_beside
from reliamq.spi import ConfigurationError, MissingExtra

__all__ = ["create_notify_trigger", "create_notify_trigger_async", "drop_notify_trigger", "listening"]

logger = logging.getLogger("reliamq.outbox")
CHANNEL = OutboxMessage.__tablename__
AGAIN_SECONDS = 1.0
PROBE_SECONDS = 30.0
"""After so much silence a statement tests the connection, because a half-open one would be silent for ever."""

NAME = f"{CHANNEL}_notify"
DROP = (f"DROP TRIGGER IF EXISTS {NAME} ON {CHANNEL}", f"DROP FUNCTION IF EXISTS {NAME}()")
CREATE = (
    *DROP,
    f"""CREATE FUNCTION {NAME}() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN PERFORM pg_notify('{CHANNEL}', ''); RETURN NULL; END $$""",
    f"CREATE TRIGGER {NAME} AFTER INSERT ON {CHANNEL} FOR EACH STATEMENT EXECUTE FUNCTION {NAME}()",
)


def create_notify_trigger(engine: Engine) -> None:
    """Create a trigger in PostgreSQL that wakes relays in all processes when messages were committed.

    It wakes only relays that have the setting ``relay.listen``.  Raises ConfigurationError on another database.
    """
    with engine.begin() as connection:
        _run(connection, CREATE)


async def create_notify_trigger_async(engine: AsyncEngine) -> None:
    """Create the trigger that wakes relays, with an async engine; see :func:`create_notify_trigger`."""
    async with engine.begin() as connection:
        await connection.run_sync(_run, CREATE)


def drop_notify_trigger(engine: Engine) -> None:
    """Undo :func:`create_notify_trigger`.  Relays then find the messages of other processes only by polling."""
    with engine.begin() as connection:
        _run(connection, DROP)


def _run(connection: Connection, statements: Sequence[str]) -> None:
    if connection.dialect.name != "postgresql":
        raise ConfigurationError(f"NOTIFY is PostgreSQL's; on {connection.dialect.name} relays poll")
    for statement in statements:
        connection.exec_driver_sql(statement)


@asynccontextmanager
async def listening(url: str) -> AsyncIterator[None]:
    """While the ``with`` block runs, wake the relays of this process when the database reports new messages.

    Raises ConfigurationError if ``url`` is no PostgreSQL URL that psycopg takes, MissingExtra if psycopg is missing.
    """
    place = make_url(url)
    if place.get_backend_name() != "postgresql":
        raise ConfigurationError(f"relay.listen needs PostgreSQL, and the database is {place.get_backend_name()}")
    try:
        import psycopg
    except ImportError as error:
        raise MissingExtra("postgresql", "psycopg", "pip install 'reliamq[postgres]'") from error
    place = place.set(drivername="postgresql+psycopg")
    try:
        # SQLAlchemy's URLs name several hosts in another way than PostgreSQL's
        plain = psycopg.conninfo.make_conninfo(**place.get_dialect()().create_connect_args(place)[1])
    except psycopg.ProgrammingError as error:
        raise ConfigurationError(f"relay.listen connects by psycopg, which does not take this URL: {error}") from error
    async with running_beside(_listen_for_ever(psycopg, plain)):
        yield


async def _listen_for_ever(psycopg: Any, url: str) -> None:
    while True:
        try:
            async with await psycopg.AsyncConnection.connect(
                url, autocommit=True, prepare_threshold=None
            ) as connection:
                await connection.execute(f"LISTEN {CHANNEL}")
                wake_relays()  # messages may have come while nobody listened
                while True:
                    async for _ in connection.notifies(timeout=PROBE_SECONDS):
                        wake_relays()
                    await connection.execute("SELECT 1")
        except (psycopg.Error, OSError) as error:
            said = (str(error) or repr(error)).splitlines()[0]
            logger.warning("PostgreSQL cannot tell of new messages, so the relay only polls for now: %s", said)
            await asyncio.sleep(AGAIN_SECONDS)
