"""What a new version of a driver may change: optimizations fall back, and a gap in a guarantee fails a test."""

import inspect
import sqlite3
import subprocess
import sys

import asyncpg
import psycopg
import pytest
from psycopg.adapt import AdaptersMap

from reliamq import idempotency
from reliamq.database import open_engine, open_sync_engine
from reliamq.database.fence.lent_psycopg import SQL_PARAMETERS
from reliamq.database.session_state.tracking import REGISTRATIONS
from reliamq.idempotency import TransactionGuard
from tests.core.database.test_direct_inserts import new_id, nothing
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

pytestmark = pytest.mark.anyio

CHANGED_PSYCOPG = """
import sys
import psycopg
from psycopg import errors

execute = psycopg.Cursor.execute
psycopg.Cursor.__base__.execute = execute  # moved to a base class
del psycopg.Cursor.execute
psycopg.ClientCursor.execute = lambda *args, **kwargs: execute(*args, **kwargs)  # overridden in a subclass
{change}

from reliamq import Reliamq, Settings, sync
from reliamq.spi import TransactionRequired

app = Reliamq(Settings(broker="memory://", database=sys.argv[1], durability="development"))
for cursor_class in (psycopg.Cursor, psycopg.ClientCursor):
    try:
        with sync.transaction(app, psycopg.Connection) as connection:
            cursor_class(connection).execute("ROLLBACK; CREATE TABLE IF NOT EXISTS escaped ()")
    except TransactionRequired:
        pass

with psycopg.connect(sys.argv[1]) as connection:
    print(*connection.execute("SELECT to_regclass('escaped')").fetchone())
"""


@pytest.mark.parametrize(
    ("name", "replacement"),
    [
        ("pipelining.Wait", object),
        ("pipelining.error_from_result", lambda result: None),
        ("psycopg_inserts.Transformer", lambda connection: None),
    ],
    ids=["waiting", "errors", "dumping"],
)
async def test_inserts_fall_back_if_an_undocumented_name_has_changed(postgresql_url, monkeypatch, name, replacement):
    monkeypatch.setattr(f"reliamq.database.inserts.{name}", replacement)

    async with open_engine(postgresql_url) as engine:
        await idempotency.create_tables_async(engine)
        with open_sync_engine(postgresql_url) as sync_engine:
            guard = TransactionGuard(engine, sync_engine)
            for apply, effect in [(guard.apply, nothing), (guard.apply_in_thread, lambda _: None)]:
                identity = new_id()
                assert [await apply(identity, effect) for _ in range(2)] == [True, False]


@pytest.mark.full("postgresql")
@pytest.mark.parametrize("change", ["", "del errors.error_from_result"], ids=["moved", "removed"])
def test_transactions_stay_fenced_if_psycopg_is_reorganized(postgresql_url, change):
    command = [sys.executable, "-c", CHANGED_PSYCOPG.format(change=change), postgresql_url]

    done = subprocess.run(command, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS)

    assert done.stdout == "None\n", done.stderr


def methods_with_sql(suffix):
    """Return the public methods of psycopg's classes that take SQL, each with the name of its first parameter."""
    found = set()
    for class_name in [name for name in psycopg.__all__ if name.endswith(suffix)]:
        for name, method in inspect.getmembers(getattr(psycopg, class_name), inspect.isfunction):
            parameters = list(inspect.signature(method).parameters.values())
            if not name.startswith("_") and any("Query" in str(parameter.annotation) for parameter in parameters):
                found.add((name, parameters[1].name))
    return found


def test_every_method_of_psycopg_that_takes_sql_is_checked():
    assert methods_with_sql("Cursor") == {*SQL_PARAMETERS.items(), ("mogrify", "query")}  # which sends nothing
    assert methods_with_sql("Connection") == {("execute", "query")}  # which uses a cursor


def test_every_registration_method_of_the_drivers_is_known():
    classes = (psycopg.Connection, psycopg.AsyncConnection, AdaptersMap, asyncpg.Connection, sqlite3.Connection)
    prefixes = ("add_", "register_", "set_", "reset_", "create_")
    methods = {name for driver_class in classes for name in dir(driver_class) if name.startswith(prefixes)}
    refused_in_a_transaction = {"set_autocommit", "set_deferrable", "set_isolation_level", "set_read_only"}
    untracked_on_sqlite = {"set_authorizer", "set_progress_handler", "set_trace_callback"}

    assert methods - refused_in_a_transaction - untracked_on_sqlite == REGISTRATIONS.keys() - {"select_db"}
