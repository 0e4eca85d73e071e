"""A handler cannot end its transaction early, and cannot use its connection after it has returned."""

from __future__ import annotations

import asyncio
import inspect
from contextlib import suppress
from functools import partial
from operator import methodcaller
from typing import Any

import asyncpg
import psycopg
import pytest
from psycopg import sql

from reliamq.database.fence import loan
from reliamq.database.fence.lent_asyncpg import SQL_PARAMETERS
from reliamq.spi import TransactionRequired
from tests.support.early_commits import EARLY_COMMITS
from tests.support.tiers import full

from .conftest import (
    Body,
    Inbox,
    column,
    effects,
    entered,
    maybe_await,
    open_inbox,
    other_classes_in_full,
    processed,
    value_of,
    write,
)

pytestmark = pytest.mark.anyio

LATE = "INSERT INTO effect VALUES ('late')"
COMMITS = [
    "COMMIT",
    "end work",
    "COMMIT AND CHAIN",
    "/* a /* nested */ comment */ COMMIT",
    "-- a comment\rCOMMIT",
    ";;COMMIT;",
    "SELECT 1; COMMIT",
    f"SELECT $a$ ' $a$, E'\\'', '\\'; COMMIT; {LATE}",
    "COMMIT; BEGIN",
    "SAVEPOINT s; COMMIT",
    "PREPARE TRANSACTION 'half'",
    "PREPARE/**/TRANSACTION 'half'",
]
OTHER_ENDS = [
    "ROLLBACK",
    "ABORT",
    "ROLLBACK AND CHAIN",
    f"ROLLBACK; {LATE}",
    f"ROLLBACK; BEGIN; {LATE}; COMMIT",
    "CLOSE ALL; COMMIT",
    "DO $$ BEGIN COMMIT; END $$",
    "DO $$ BEGIN EXECUTE 'COMMIT'; END $$",
    "DISCARD ALL",
]


@pytest.fixture
def url(postgresql_url: str) -> str:
    return postgresql_url


async def in_savepoint(connection: Any, text: str) -> None:
    async with entered(connection.transaction()):
        await maybe_await(connection.execute(text))


async def prepared(connection: Any, text: str) -> None:
    await (await connection.prepare(text)).fetch()


async def streamed(connection: Any, text: str, new_cursor: Any = methodcaller("cursor")) -> None:
    rows = new_cursor(connection).stream(text)
    await maybe_await(anext(rows) if hasattr(rows, "__anext__") else next(rows))


async def copied(connection: Any, text: str, new_cursor: Any = methodcaller("cursor")) -> None:
    async with entered(new_cursor(connection).copy(text)):
        pass


async def pipelined(connection: Any, text: str) -> None:
    async with entered(connection.pipeline()):
        await maybe_await(connection.execute(text))
        await maybe_await(connection.execute(LATE))


def with_client_cursors(connection: Any, text: str) -> Any:
    is_sync = isinstance(connection, psycopg.Connection)
    connection.cursor_factory = psycopg.ClientCursor if is_sync else psycopg.AsyncClientCursor
    return connection.execute(text)


def constructed_cursor(connection: Any, name: str = "ClientCursor") -> Any:
    """Return a cursor that does not come from the connection's `cursor_factory`."""
    prefix = "" if isinstance(connection, psycopg.Connection) else "Async"
    return getattr(psycopg, prefix + name)(connection)


async def discard(_: bytes) -> None:
    pass


ASYNCPG_WAYS: list[Any] = [
    lambda connection, text: connection.execute(text),
    lambda connection, text: connection.execute(query=text),
    lambda connection, text: connection.executemany(command=text, args=[()]),
    lambda connection, text: connection.fetch(text),
    lambda connection, text: connection.fetchrow(text),
    lambda connection, text: connection.fetchval(text),
    lambda connection, text: connection.fetchmany(text, [()]),
    lambda connection, text: anext(aiter(connection.cursor(text))),
    lambda connection, text: connection.copy_from_query(f"SELECT 1) TO STDOUT; {text}; COPY (SELECT 1", output=discard),
    prepared,
    in_savepoint,
]
PSYCOPG_WAYS: list[Any] = [
    lambda connection, text: connection.execute(text),
    lambda connection, text: connection.execute(text.encode()),
    lambda connection, text: connection.execute(sql.SQL(text)),
    lambda connection, text: connection.execute(text, prepare=True),
    lambda connection, text: connection.cursor().execute(query=text),
    lambda connection, text: connection.cursor().executemany(text, [()]),
    lambda connection, text: connection.cursor().connection.execute(text),
    with_client_cursors,
    lambda connection, text: constructed_cursor(connection).execute(text),
    lambda connection, text: constructed_cursor(connection).executemany(text, [()]),
    lambda connection, text: constructed_cursor(connection, "Cursor").execute(sql.SQL(text)),
    lambda connection, text: constructed_cursor(connection, "RawCursor").execute(text.encode()),
    partial(streamed, new_cursor=constructed_cursor),
    partial(copied, new_cursor=constructed_cursor),
    streamed,
    copied,
    pipelined,
    in_savepoint,
]


def ways_of(kind: str) -> list[Any]:
    return ASYNCPG_WAYS if kind == "asyncpg.Connection" else PSYCOPG_WAYS


async def check_all_or_nothing(inbox: Inbox, url: str, attempts: list[Body]) -> None:
    """Make each attempt between two halves of an effect, once letting its error propagate and once catching it."""

    async def propagate(attempt: Body, connection: Any) -> None:
        await write(connection, "first half")
        await maybe_await(attempt(connection))
        pytest.fail(f"{attempt} has succeeded")

    async def catch(attempt: Body, connection: Any) -> None:
        await write(connection, "first half")
        with suppress(Exception):
            await maybe_await(attempt(connection))
        await write(connection, "second half")
        raise LookupError

    failures = (TransactionRequired, LookupError, asyncpg.PostgresError, psycopg.Error)
    for attempt in attempts:
        for handler in (propagate, catch):
            with pytest.raises(failures):
                await inbox.apply("m", partial(handler, attempt))

    assert (effects(url), processed(url), column(url, "SELECT gid FROM pg_prepared_xacts")) == ([], [], [])
    assert await inbox.apply("m")
    assert effects(url) == ["m"]


@pytest.mark.parametrize(
    "statements", [["COMMIT"], *full(COMMITS + OTHER_ENDS + EARLY_COMMITS["postgresql"])], ids=["commit", "all"]
)
async def test_sql_cannot_end_the_transaction(kind: str, url: str, statements: list[str]) -> None:
    """I2"""
    attempts: list[Body] = [partial(way, text=text) for way in ways_of(kind) for text in statements]
    async with open_inbox(kind, url) as inbox:
        await check_all_or_nothing(inbox, url, attempts)


@pytest.mark.full
async def test_the_server_refuses_a_commit_that_the_client_overlooks(
    kind: str, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """I2"""
    monkeypatch.setattr(loan, "ends_transaction", lambda *_, **__: False)
    attempts: list[Body] = [partial(way, text=text) for way in ways_of(kind) for text in COMMITS]
    async with open_inbox(kind, url) as inbox:
        await check_all_or_nothing(inbox, url, attempts)


async def test_methods_cannot_end_the_transaction(kind: str, url: str) -> None:
    """I2"""

    async def with_block(connection: Any) -> None:
        async with entered(connection):
            pass

    names = ["close", "reset", "terminate"] if kind == "asyncpg.Connection" else ["close", "commit", "rollback"]
    attempts: list[Any] = [lambda connection, name=name: getattr(connection, name)() for name in names]
    if kind != "asyncpg.Connection":
        attempts += [with_block, lambda connection: connection.tpc_prepare()]
        attempts += [lambda connection: connection.tpc_commit("half"), lambda connection: connection.tpc_begin("half")]

    async with open_inbox(kind, url) as inbox:
        await check_all_or_nothing(inbox, url, attempts)


async def test_a_replaced_or_failed_transaction_is_not_committed(
    kind: str, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """I2"""
    monkeypatch.setattr(loan, "ends_transaction", lambda *_, **__: False)

    async def handler(text: str, connection: Any) -> None:
        await write(connection, "first half")
        with suppress(Exception):
            await maybe_await(connection.execute(text))
        with suppress(Exception):
            await write(connection, "second half")

    async with open_inbox(kind, url) as inbox:
        for text in ("SELECT 1 / 0", "COMMIT", "ROLLBACK", "ROLLBACK AND CHAIN", "ROLLBACK; BEGIN"):
            with pytest.raises(TransactionRequired, match="the transaction is gone"):
                await inbox.apply("m", partial(handler, text))

    assert (effects(url), processed(url)) == ([], [])


@other_classes_in_full
async def test_a_nested_transaction_is_a_savepoint(kind: str, url: str) -> None:
    async def handler(fails: bool, connection: Any) -> None:
        async with entered(connection.transaction()):
            await write(connection, "kept")
        with suppress(LookupError):
            async with entered(connection.transaction()):
                await write(connection, "undone")
                raise LookupError
        await maybe_await(connection.execute(f"SAVEPOINT s; {LATE}; ROLLBACK TO s"))
        if fails:
            raise ZeroDivisionError

    async with open_inbox(kind, url) as inbox:
        with pytest.raises(ZeroDivisionError):
            await inbox.apply("m", partial(handler, True))
        assert effects(url) == []
        assert await inbox.apply("m", partial(handler, False))

    assert effects(url) == ["kept"]


async def test_a_connection_and_its_cursors_are_unusable_after_the_handler_returns(kind: str, url: str) -> None:
    """I2"""
    leftovers: list[Any] = []

    async def keep(connection: Any) -> None:
        leftovers.append(partial(connection.execute, LATE))
        leftovers.append(partial(in_savepoint, connection, LATE))
        if kind == "asyncpg.Connection":
            statement = await connection.prepare(LATE)
            unstarted = connection.execute(LATE)
            cursor = connection.cursor(LATE)
            leftovers.extend([statement.fetch, lambda: unstarted, lambda: cursor, connection.transaction().start])
            leftovers.append(partial(anext, aiter(statement.cursor())))
        else:
            leftovers.append(partial(connection.cursor().execute, LATE))
            leftovers.append(partial((await maybe_await(connection.execute("SELECT 1"))).executemany, LATE, [()]))
            leftovers.extend([partial(pipelined, connection, LATE), connection.cancel])

    async def use(_: Any) -> None:
        for leftover in leftovers:
            with pytest.raises((TransactionRequired, psycopg.InterfaceError, psycopg.OperationalError)):
                await maybe_await(leftover())

    async with open_inbox(kind, url) as inbox:
        await inbox.apply("first", keep)
        if kind != "asyncpg.Connection":
            leftovers.pop()()  # cancelling a closed connection does nothing
        assert await inbox.apply("second", use)

    assert effects(url) == []


@pytest.mark.parametrize("kind", ["asyncpg.Connection", "psycopg.AsyncConnection"])
async def test_a_task_that_outlives_the_handler_fails_the_attempt(kind: str, url: str) -> None:
    tasks: list[asyncio.Task[Any]] = []

    async def handler(connection: Any) -> None:
        await write(connection, "first half")
        tasks.append(asyncio.create_task(connection.execute(LATE)))
        await asyncio.sleep(0)

    async with open_inbox(kind, url) as inbox:
        with pytest.raises(TransactionRequired, match="still running"):
            await inbox.apply("m", handler)
        assert await inbox.apply("m")
        await asyncio.gather(*tasks, return_exceptions=True)

    assert effects(url) == ["m"]


def test_every_method_of_asyncpg_that_takes_sql_is_checked() -> None:
    methods = inspect.getmembers(asyncpg.Connection, inspect.isfunction)
    found = {
        name: parameter
        for name, method in methods
        for parameter in inspect.signature(method).parameters
        if parameter in ("query", "command") and not name.startswith("_")
    }
    assert found == SQL_PARAMETERS


async def test_the_features_of_the_driver_work(kind: str, url: str) -> None:
    async def handler(connection: Any) -> None:
        if kind == "asyncpg.Connection":
            await connection.copy_records_to_table("effect", records=[("copied",)])
            await (await connection.prepare("INSERT INTO effect VALUES ($1)")).executemany([("many",)])
            assert [row[0] async for row in connection.cursor("SELECT 1")] == [1]
            assert (await (await connection.cursor("SELECT 1")).fetchrow())[0] == 1
            assert await value_of(connection, "SELECT '[1]'::jsonb") == "[1]"
            return

        assert await value_of(connection, "SELECT '[1]'::jsonb") == [1]
        assert connection.info.transaction_status == psycopg.pq.TransactionStatus.INTRANS
        assert psycopg.adapt.Transformer(connection).get_dumper("a", psycopg.adapt.PyFormat.TEXT).dump("a") == b"a"
        await maybe_await(constructed_cursor(connection).execute("SELECT %s", ["COMMIT"]))
        async with entered(connection.cursor().copy("COPY effect FROM STDIN")) as copy:
            await maybe_await(copy.write_row(["copied"]))
        async with entered(connection.pipeline()):
            await maybe_await(connection.cursor().executemany("INSERT INTO effect VALUES (%s)", [["many"]]))
        connection.row_factory = psycopg.rows.dict_row  # the second call must not inherit this
        async with entered(connection.cursor("named")) as cursor:
            await maybe_await(cursor.execute("SELECT 1 AS one"))
            assert await maybe_await(cursor.fetchall()) == [{"one": 1}]

    async with open_inbox(kind, url) as inbox:
        assert await inbox.apply("first", handler)
        assert await inbox.apply("second", handler)

    assert effects(url) == ["copied", "copied", "many", "many"]
