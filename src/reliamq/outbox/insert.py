"""Adding messages to the outbox with a plain database connection, inside the user's own transaction (O1).

The functions do what `outbox.add` does with a session.  They take connections of DB-API drivers, of Django, and the
asynchronous connections of asyncpg and psycopg.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from datetime import datetime, timedelta
from functools import cache, partial
from typing import Any, TypeVar

from pydantic import BaseModel
from sqlalchemy import BigInteger, ClauseElement, Dialect, Double, Insert, Table, bindparam, insert as insert_into
from sqlalchemy.engine import Compiled
from sqlalchemy.sql.compiler import SQLCompiler

from reliamq.outbox.connections import dialect_of, drivers_of, need_transaction
from reliamq.outbox.due import Due, cancellation, checked_id, due_of, needing, replacement
from reliamq.outbox.duplicates import describe_duplicate, insert_or_skip, is_duplicate
from reliamq.outbox.key_locks import check_locked, key_locks, lock_number, locked_position
from reliamq.outbox.messages import create_message
from reliamq.outbox.table import columns_of
from reliamq.outbox.target import Target, target_of
from reliamq.outbox.wakeup import wake_relays
from reliamq.spi import ConfigurationError, Message, TransactionRequired
from reliamq.spi.messages import NO_HEADERS
from reliamq.topics import Topic

__all__ = ["cancel_inserted", "cancel_inserted_async", "insert", "insert_async"]

M = TypeVar("M", bound=BaseModel)
KEY_LOCK = "key_lock"
"""The name of the INSERT's parameter for the number of the key's lock."""
Statement = tuple[str, Any, bool]
"""A statement's text, its parameters as the driver takes them, and whether it locks rows, which it then returns."""


def insert(
    connection: Any,
    topic: Topic[M],
    model: M,
    *,
    id: str | None = None,  # the field's name in CloudEvents
    headers: Mapping[str, str] = NO_HEADERS,
    at: datetime | None = None,
    delay: timedelta | None = None,
    ignore_duplicate: bool = False,
) -> str:
    """Add `model` as a message for `topic` in the connection's transaction, and return the message's id (O1).

    connection: of sqlite3, psycopg or PyMySQL, or Django's `django.db.connection` inside `atomic()`.
    This executes one INSERT.  On MySQL, a statement before that locks the message's key, if the message has a key.
    id: 1 to 200 printable characters, unique in the topic; None: a new id.
    at, delay: as in `reliamq.outbox.add`; `cancel_inserted` takes such a message back.
    ignore_duplicate: if a message with this id is still pending, keep that one and add nothing.  Otherwise the driver
        raises its IntegrityError.
    Raises the errors of `reliamq.outbox.add`, and ConfigurationError for any other kind of connection, or if the
    table of key locks lacks its rows on MySQL.
    """
    driver_connection, dialect = _synchronous(connection, "insert")
    message = create_message(topic, model, id=id, headers=headers)
    target = target_of(topic)
    if (due := due_of(topic.name, at, delay)) is not None:
        with needing(target.tables.later), _explaining(message), closing(driver_connection.cursor()) as cursor:
            cursor.execute(*_for_later(target.tables.later, message, due, dialect, ignore_duplicate))
        return message.id
    cursor = driver_connection.cursor()
    try:
        for text, parameters, locks in _statements(target, message, dialect, ignore_duplicate):
            cursor.execute(text, parameters)
            if locks:
                check_locked(target, len(cursor.fetchall()))
    except Exception as error:  # the errors of drivers have no base class in common
        _explain_duplicate(error, message)
        raise
    finally:
        cursor.close()
    if driver_connection is not connection:
        connection.on_commit(partial(wake_relays, target.tables.settings))
    return message.id


async def insert_async(
    connection: Any,
    topic: Topic[M],
    model: M,
    *,
    id: str | None = None,  # the field's name in CloudEvents
    headers: Mapping[str, str] = NO_HEADERS,
    at: datetime | None = None,
    delay: timedelta | None = None,
    ignore_duplicate: bool = False,
) -> str:
    """Add a message in the transaction of an asynchronous connection of asyncpg or psycopg; see `insert`.

    Cancelled: the message may be in the transaction, so roll the transaction back.
    """
    dialect, target = _asynchronous(connection, "insert", "add"), target_of(topic)
    message = create_message(topic, model, id=id, headers=headers)
    if (due := due_of(topic.name, at, delay)) is not None:
        text, parameters = _for_later(target.tables.later, message, due, dialect, ignore_duplicate)
        with needing(target.tables.later), _explaining(message):
            await _execute(connection, dialect, text, parameters)
        return message.id
    # On PostgreSQL the INSERT itself locks the key
    ((text, parameters, _),) = _statements(target, message, dialect, ignore_duplicate)
    with _explaining(message):
        await _execute(connection, dialect, text, parameters)
    return message.id


def cancel_inserted(connection: Any, topic: Topic[Any], id: str) -> bool:
    """Do what `reliamq.outbox.cancel` does, in the transaction of a connection that `insert` takes."""
    (driver_connection, dialect), table = _synchronous(connection, "cancel_inserted"), target_of(topic).tables.later
    names = {"topic": topic.name, "id": checked_id(topic.name, id)}
    with needing(table), closing(driver_connection.cursor()) as cursor:
        missed = None
        while True:
            cursor.execute(*_compile(cancellation(table), names, dialect))
            if cursor.rowcount or dialect.name != "postgresql":
                return bool(cursor.rowcount)

            cursor.execute(*_compile(replacement(table), names, dialect))
            found = cursor.fetchone()
            if found is None or found == missed:
                return False
            missed = found


async def cancel_inserted_async(connection: Any, topic: Topic[Any], id: str) -> bool:
    """Do what `reliamq.outbox.cancel` does, with a connection that `insert_async` takes."""
    dialect, table = _asynchronous(connection, "cancel_inserted", "cancel"), target_of(topic).tables.later
    names = {"topic": topic.name, "id": checked_id(topic.name, id)}
    with needing(table):
        missed = None
        while not await _execute(connection, dialect, *_compile(cancellation(table), names, dialect)):
            found = await _fetch_one(connection, dialect, *_compile(replacement(table), names, dialect))
            if found is None or found == missed:
                return False
            missed = found
    return True


@contextmanager
def _explaining(message: Message) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # the errors of drivers have no base class in common
        _explain_duplicate(error, message)
        raise


def _explain_duplicate(error: Exception, message: Message) -> None:
    if is_duplicate(error):
        error.add_note(describe_duplicate([{"topic": message.topic, "message_id": message.id}]))


def _synchronous(connection: Any, function: str) -> tuple[Any, Dialect]:
    """Return the driver's connection, which is in a transaction, and its dialect.  function: the caller's name."""
    driver_connection = _of_django(connection) if "django" in drivers_of(connection) else connection
    dialect = dialect_of(driver_connection)
    if inspect.iscoroutinefunction(getattr(driver_connection, "commit", None)) or dialect.driver == "asyncpg":
        raise ConfigurationError(
            f"outbox.{function} needs a synchronous connection; await outbox.{function}_async(connection, …), or use "
            "an AsyncSession"
        )
    need_transaction(driver_connection)
    return driver_connection, dialect


def _asynchronous(connection: Any, function: str, for_sessions: str) -> Dialect:
    """Return the dialect of a connection in a transaction.  function, for_sessions: what errors suggest instead."""
    dialect, drivers = dialect_of(connection), drivers_of(connection)
    if "asyncpg" not in drivers and not inspect.iscoroutinefunction(getattr(connection, "commit", None)):
        raise ConfigurationError(f"outbox.{function}_async needs an asynchronous connection; use outbox.{function}")
    if drivers & {"aiosqlite"}:
        raise ConfigurationError(
            f"outbox.{function}_async does not know aiosqlite; use outbox.{for_sessions} with an AsyncSession"
        )
    need_transaction(connection)
    return dialect


async def _execute(connection: Any, dialect: Dialect, text: str, parameters: Any) -> bool:
    """Execute a statement with asyncpg or psycopg, and return whether it changed a row."""
    if dialect.driver == "asyncpg":
        return not (await connection.execute(text, *parameters)).endswith(" 0")  # such as "DELETE 0"
    return bool((await connection.execute(text, parameters)).rowcount)


async def _fetch_one(connection: Any, dialect: Dialect, text: str, parameters: Any) -> object:
    """Execute a query with asyncpg or psycopg, and return its first row or None."""
    if dialect.driver == "asyncpg":
        return await connection.fetchrow(text, *parameters)
    cursor = await connection.execute(text, parameters)
    return await cursor.fetchone()


def _of_django(connection: Any) -> Any:
    """Return the driver's connection in a Django connection.  Raises TransactionRequired outside of `atomic()`."""
    if not connection.in_atomic_block:
        raise TransactionRequired(
            "Django commits each statement by itself outside of transaction.atomic(), so the message would not share "
            "the fate of the business change; call outbox.insert inside it"
        )
    connection.ensure_connection()
    return connection.connection


def _statements(target: Target, message: Message, dialect: Dialect, ignore_duplicate: bool) -> Iterator[Statement]:
    values = {**columns_of(message), "attempts": 0, "available_at": 0.0}
    if message.key is not None:
        number = lock_number(message.topic, message.key)
        if dialect.name == "postgresql":
            values[KEY_LOCK] = number
        else:
            for lock in key_locks(target, [number], dialect):
                compiled = lock.compile(dialect=dialect)
                yield str(compiled), _parameters(compiled), True
    insertion = _insertion(target, dialect, tuple(values), ignore_duplicate)
    yield insertion.string, _parameters(insertion, values), False


@cache  # compiling costs more than the database's work
def _insertion(target: Target, dialect: Dialect, names: tuple[str, ...], ignore_duplicate: bool) -> Compiled:
    statement = _insert_into(target.tables.message, dialect, ignore_duplicate)
    if KEY_LOCK in names:
        statement = statement.values(position=locked_position(target, bindparam(KEY_LOCK, type_=BigInteger)))
    return statement.compile(dialect=dialect, column_keys=[name for name in names if name != KEY_LOCK])


def _insert_into(table: Table, dialect: Dialect, ignore_duplicate: bool) -> Insert:
    return insert_or_skip(table, dialect.name) if ignore_duplicate else insert_into(table)


def _for_later(table: Table, message: Message, due: Due, dialect: Dialect, ignore_duplicate: bool) -> tuple[str, Any]:
    values = columns_of(message)
    insertion = _insertion_for_later(table, dialect, tuple(values), due.is_delay, ignore_duplicate)
    return insertion.string, _parameters(insertion, {**values, "seconds": due.seconds})


@cache
def _insertion_for_later(
    table: Table, dialect: Dialect, names: tuple[str, ...], is_delay: bool, ignore_duplicate: bool
) -> Compiled:
    seconds = bindparam("seconds", type_=Double)
    statement = _insert_into(table, dialect, ignore_duplicate)
    statement = statement.values(due_at=Due.after(seconds) if is_delay else seconds).inline()
    return statement.compile(dialect=dialect, column_keys=list(names))


def _compile(statement: ClauseElement, values: Mapping[str, object], dialect: Dialect) -> tuple[str, Any]:
    compiled = statement.compile(dialect=dialect)
    return compiled.string, _parameters(compiled, values)


def _parameters(
    compiled: Compiled, values: Mapping[str, object] | None = None
) -> Sequence[object] | Mapping[str, object]:
    parameters = compiled.construct_params(values) or {}
    if isinstance(compiled, SQLCompiler) and compiled.positional:
        return [parameters[name] for name in compiled.positiontup or ()]
    return parameters
