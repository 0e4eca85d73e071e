"""Turns a copy of another environment's database into a database of this environment."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Sequence

from sqlalchemy import delete, update

from reliamq import idempotency
from reliamq.app import Reliamq, databases_of
from reliamq.database import permanent_errors
from reliamq.database.schema.restores import RestoreInProgress, require_restored
from reliamq.history.storage.sources import require_file
from reliamq.operations.environments.activity import existing_tables, require_unused
from reliamq.operations.environments.marking import database_marks, environment_of
from reliamq.settings import TableSettings
from reliamq.spi import ConfigurationError
from reliamq.stores.lock_table.environment import DatabaseMark, address_of

__all__ = ["reset_copy"]

FIXED_ROWS = {"outbox_key_lock", "outbox_replay"}
"""The tables whose rows are created with them, and say nothing about an environment."""


async def reset_copy(
    app: Reliamq, confirmed: Collection[str], *, is_snapshot: bool = False, notify: Callable[[str], None]
) -> Sequence[str]:
    """Empty reliamq's tables in all databases, mark them with the setting `environment`, and return their labels.

    Args:
        app: The application, with the settings of the environment that gets the copy.
        confirmed: The address of each database, as the operator has typed it.
        is_snapshot: Whether the copy may have the server identifier and the name of the original.
        notify: Is told why the call waits.

    Raises:
        ConfigurationError: A database may be an original. Nothing was deleted in any of them.
    """
    environment = environment_of(app)
    tables = app.settings.tables

    async with databases_of(app) as databases:
        databases.require("resetting a copy")
        marks = await database_marks(databases)
        for mark in marks:
            require_file(mark.engine.url)
            await _refuse_original(mark, environment, is_snapshot)
            _require_confirmation(mark, confirmed)
        await require_unused(marks, tables, notify)

        # The old marks refuse this environment's processes until every database is empty
        for mark in marks:
            await _empty(mark, tables)
        for mark in marks:
            await idempotency.create_tables_async(mark.engine, tables=tables)
            await mark.write(environment)

    return [mark.label for mark in marks]


async def _refuse_original(mark: DatabaseMark, environment: str, is_snapshot: bool) -> None:
    name = await mark.read()
    recorded = None if name is None else await mark.recorded_location()
    current = await mark.locate()
    if name == environment and (recorded is None or recorded.address == current.address):
        raise ConfigurationError(
            f"nothing was deleted, because {mark.label} already belongs to this process's environment, {name!r}"
        )
    if recorded is None:
        return

    if recorded.address == current.address:  # whatever its server is now, because an upgrade changes the identifier
        raise ConfigurationError(
            f"nothing was deleted, because {mark.label} is the database that was marked as {name!r}; "
            "use the URL of the copy"
        )
    if not is_snapshot and current.server in (recorded.server, await mark.last_used()):
        raise ConfigurationError(
            f"nothing was deleted, because {mark.label} cannot be told from the database that was marked as {name!r}: "
            "it is the original at another address, a standby, or a snapshot; use the URL of the copy, and see "
            "`reliamq environment reset-copy --help`"
        )


def _require_confirmation(mark: DatabaseMark, confirmed: Collection[str]) -> None:
    if mark.engine.dialect.name == "sqlite":
        confirmed = [os.path.realpath(path) for path in confirmed]

    if (address := address_of(mark.engine.url)) not in confirmed:
        raise ConfigurationError(
            f"nothing was deleted, because the settings lead to {address}, which --confirm does not name; "
            "use the URL of the copy"
        )


async def _empty(mark: DatabaseMark, settings: TableSettings) -> None:
    with permanent_errors(mark.engine.url):
        async with mark.engine.begin() as connection:
            for name, table in (await connection.run_sync(existing_tables, settings)).items():
                try:
                    await connection.run_sync(require_restored, table)
                except RestoreInProgress as error:
                    raise ConfigurationError(f"{mark.label} was not reset: {error}") from error

                if name == "lock":
                    await mark.delete_other_rows(connection)
                elif name == "outbox_lease":
                    await connection.execute(update(table).values(owner=None, until=0.0))
                elif name not in FIXED_ROWS:
                    await connection.execute(delete(table))
