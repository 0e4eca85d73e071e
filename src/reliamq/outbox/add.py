"""Adds messages to the outbox through a SQLAlchemy session, in the caller's transaction (O1).

The broker is not contacted. A message that could never be published is rejected here, while the transaction can still
be rolled back. Relays publish the messages of a key in the commit order of their transactions (O3).
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from functools import cache
from typing import Any, ClassVar, overload

from sqlalchemy import (
    BigInteger,
    BindParameter,
    ColumnElement,
    Connection,
    Insert,
    MetaData,
    Table,
    TypeDecorator,
    event,
)
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, class_mapper, object_session, scoped_session

from reliamq.database import has_table
from reliamq.database.driver_connections import refuse_autocommit, require_transactional_connection
from reliamq.database.inserts.direct import insert_directly
from reliamq.database.schema.environment_mark import check_engine_once
from reliamq.database.sqlalchemy_internals import cache_flush_tables, flush_last
from reliamq.outbox.due import Due, cancellation, checked_id, due_of, explain_missing_table, missing_table, replacement
from reliamq.outbox.duplicates import SESSION_TABLE, IgnorableId, duplicate_error, ignore_duplicates_on, is_duplicate
from reliamq.outbox.key_locks import check_locked, key_locks, lock_number, locked_position
from reliamq.outbox.messages import create_message, may_be_pending
from reliamq.outbox.placement import Producer, is_settled, place
from reliamq.outbox.redirection import RedirectedId, redirect_on
from reliamq.outbox.table import NEW_ROW, OutboxMessage, columns_of
from reliamq.outbox.target import Target, target_of
from reliamq.outbox.uncommitted import note_message
from reliamq.outbox.wakeup import destination_of
from reliamq.spi import Message
from reliamq.spi.messages import NO_HEADERS
from reliamq.topics import Topic

__all__ = ["add", "add_all", "cancel", "insert_last_message"]

type AnySession = Session | AsyncSession | scoped_session[Any] | async_scoped_session[Any]
DESTINATIONS = "reliamq_has_added"
"""The `Session.info` key for the relays that the session's next commit wakes."""
KNOWN_TABLES = "reliamq_has_found"
"""The `Connection.info` key for the tables of delayed messages that are known to exist."""


class _Position(TypeDecorator[int]):
    """A column type that makes an INSERT on PostgreSQL lock the message's key before it assigns the position."""

    impl = BigInteger
    cache_ok = True

    def __init__(self, target: Target) -> None:
        super().__init__()
        self.target = target

    def bind_expression(self, bindparam: BindParameter[int]) -> ColumnElement[int]:
        # The bound value is the key's lock number. If the value were itself a SQL expression, SQLAlchemy would
        # recompile the statement for each message
        return locked_position(self.target, bindparam)


class _NewRow:
    """A row that a session has not inserted yet. `target` is that of its class, unless the row was redirected."""

    target: Target
    origin: Topic[Any]
    message_id: str | IgnorableId | RedirectedId
    due: Due | None = None


class _NewMessage(_NewRow):
    """A pending outbox row in a session. Each outbox has its own mapped subclass."""

    insertion: ClassVar[Insert]
    column_names: ClassVar[frozenset[str]]
    topic: str
    key: bytes | None
    position: int
    locked = False  # True once the keys of all messages in the flush are locked, or the INSERT will lock the key


class _NewDelayedMessage(_NewRow):
    """A pending row for a delayed message. Its key is locked only when a relay moves it to the outbox."""

    is_placed = False


_CLASSES: dict[Target, type] = {}
_DELAYED_CLASSES: dict[Target, type] = {}
_MAPPING_LOCK = threading.Lock()


def _map_class(classes: dict[Target, type], new_class: Callable[[Target], type], target: Target) -> type:
    """Return the mapped class for an outbox from `classes`, creating it unless another thread already has."""
    with _MAPPING_LOCK:
        if target not in classes:
            mapped = new_class(target)
            cache_flush_tables(class_mapper(mapped))
            classes[target] = mapped
        return classes[target]


@cache
def _message_table(target: Target) -> Table:
    table = target.tables.message.to_metadata(MetaData())
    table.info = {SESSION_TABLE: True}
    table.c.position.type = _Position(target)
    return table


def _new_class(target: Target) -> type:
    table = _message_table(target)
    # With the position as the primary key, SQLAlchemy would fetch each row's position from the database
    mapper_args = {"concrete": True, "primary_key": [table.c.message_id, table.c.topic], "eager_defaults": False}
    insertion = table.insert().inline()
    namespace = {"__table__": table, "__mapper_args__": mapper_args, "target": target, "insertion": insertion}
    namespace["column_names"] = frozenset(table.c.keys())
    mapped = type(f"_NewMessage{len(_CLASSES)}", (OutboxMessage, _NewMessage), namespace)
    event.listen(mapped, "before_insert", _before_insert)
    return mapped


@cache
def _delayed_table(target: Target) -> Table:
    table = target.tables.later.to_metadata(MetaData())
    table.info = {SESSION_TABLE: True}
    return table


def _new_delayed_class(target: Target) -> type:
    table = _delayed_table(target)
    namespace = {"__table__": table, "__mapper_args__": {"concrete": True, "eager_defaults": False}, "target": target}
    # As a subclass of OutboxMessage, it uses the same bind in a session with several databases
    mapped = type(f"_NewDelayedMessage{len(_DELAYED_CLASSES)}", (OutboxMessage, _NewDelayedMessage), namespace)
    event.listen(mapped, "before_insert", _before_delayed_insert)
    return mapped


# So that a transaction with a single flush never waits for a business row while it holds key locks
flush_last(class_mapper(OutboxMessage))


def add[M](
    session: AnySession,
    topic: Topic[M],
    model: M,
    *,
    id: str | None = None,  # the field's name in CloudEvents
    headers: Mapping[str, str] = NO_HEADERS,
    at: datetime | None = None,
    delay: timedelta | None = None,
    ignore_duplicate: bool = False,
    correlation_id: str | None = None,
) -> str:
    """Add a message to the outbox in the session's transaction.

    The message is committed or rolled back with the rest of the session (O1). This call executes no statement. It uses
    the outbox of the topic's application or, for a topic without an application, the outbox in the `tables` setting.

    A delayed message does not block other messages with its key, and can be cancelled with `cancel` until it is due.
    Due times follow the database clock.

    Args:
        session: The session of the business transaction.
        topic: The topic to publish to.
        model: The message body.
        id: The message id: 1 to 200 printable characters, unique within the topic. Generated by default. In a
            transactional handler, it is derived from the handled message (I7).
        headers: Additional message headers.
        at: Delay the message until this time, which must have a time zone.
        delay: Delay the message by this long after the flush.
        ignore_duplicate: If a message with this id is still pending, keep it and add nothing. By default, the flush
            raises `IntegrityError`. If the key or the body differs, an error is logged.
        correlation_id: An id by which `Reliamq.history` finds the message and all that it causes, such as an order
            number: 1 to 200 printable characters. In a handler, the default is that of the handled message.

    Returns:
        The message id.

    Raises:
        InvalidMessage: See `reliamq.topics.Topic.message`.
        TooLarge: See `reliamq.topics.Topic.message`.
        TransactionRequired: The session is in autocommit mode. If only its connection is, the flush raises this.
        ConfigurationError: `at` or `delay` is invalid. The flush raises it if the table of delayed messages is missing.
    """
    session = _unscoped(session)
    due = due_of(topic.name, at, delay)
    message = create_message(session, topic, model, id=id, headers=headers, correlation_id=correlation_id, due=due)
    _add(session, topic, [message], due, ignore_duplicate)
    return message.id


def add_all[M](
    session: AnySession,
    topic: Topic[M],
    models: Iterable[M],
    *,
    headers: Mapping[str, str] = NO_HEADERS,
    at: datetime | None = None,
    delay: timedelta | None = None,
    correlation_id: str | None = None,
) -> Sequence[str]:
    """Add a message for each model. If any model is rejected, no message is added.

    The arguments and errors are those of `add`. The keyword arguments apply to every message.

    Returns:
        The message ids, in the order of the models.
    """
    session = _unscoped(session)
    due = due_of(topic.name, at, delay)
    messages = [
        create_message(session, topic, model, headers=headers, correlation_id=correlation_id, due=due)
        for model in models
    ]
    _add(session, topic, messages, due)
    return [message.id for message in messages]


def _unscoped(session: AnySession) -> Session | AsyncSession:
    """Return the current session of a scoped session, which is only a proxy, or else the argument."""
    return session() if isinstance(session, (scoped_session, async_scoped_session)) else session


def _add(
    session: Session | AsyncSession,
    topic: Topic[Any],
    messages: Sequence[Message],
    due: Due | None,
    ignore_duplicate: bool = False,
) -> None:
    sync_session = session.sync_session if isinstance(session, AsyncSession) else session
    bind = sync_session.get_bind(OutboxMessage)
    options = bind.get_execution_options()
    refuse_autocommit(options, bind.dialect)

    if messages:
        note_message(sync_session, topic.name)

    target = target_of(topic)
    if due is None and messages:
        schema = (options.get("schema_translate_map") or {}).get(None)
        destination = destination_of(topic, target, bind.dialect.name, bind.engine.url, schema)
        sync_session.info.setdefault(DESTINATIONS, set()).add(destination)

    if ignore_duplicate or (messages and may_be_pending(session, messages[0])):
        sync_session.add_all([_ignorable_row(target, topic, message, due) for message in messages])
        return

    if due is None:
        new_message = _CLASSES.get(target) or _map_class(_CLASSES, _new_class, target)
        for row in [_new_row(new_message, topic, message) for message in messages]:
            sync_session.add(row)
        return

    new_message = _DELAYED_CLASSES.get(target) or _map_class(_DELAYED_CLASSES, _new_delayed_class, target)
    due_at = Due.after(due.seconds) if due.is_delay else due.seconds
    sync_session.add_all([_new_row(new_message, topic, message, due=due, due_at=due_at) for message in messages])


def _new_row(new_message: type, topic: Topic[Any], message: Message, **values: object) -> object:
    row = new_message()
    # An INSERT needs no change history, which the constructor would record
    vars(row).update(columns_of(message), origin=topic, **values)
    return row


def _ignorable_row(target: Target, topic: Topic[Any], message: Message, due: Due | None) -> object:
    marker = IgnorableId(message, topic.codec, due)
    # With a position, the ORM expects no result from an INSERT that may be skipped, and batches these rows separately
    values = {"message_id": marker, "position": marker}
    if due is None:
        return _new_row(_map_class(_CLASSES, _new_class, target), topic, message, **values)
    return _new_row(_map_class(_DELAYED_CLASSES, _new_delayed_class, target), topic, message, **values, due_at=marker)


@overload
def cancel(session: Session | scoped_session[Any], topic: Topic[Any], id: str) -> bool: ...
@overload
def cancel(
    session: AsyncSession | async_scoped_session[Any], topic: Topic[Any], id: str
) -> Coroutine[Any, Any, bool]: ...
def cancel(session: AnySession, topic: Topic[Any], id: str) -> bool | Coroutine[Any, Any, bool]:
    """Cancel a delayed message that was added with `at` or `delay`. With an `AsyncSession`, await the result.

    This executes a DELETE, preceded by a flush if the session has new delayed messages. If another transaction is
    rescheduling the message, this waits for it and cancels the rescheduled message. If the calling task is cancelled,
    the row may already be deleted, so roll the transaction back. SQLAlchemy errors propagate.

    Args:
        session: The session of the business transaction.
        topic: The message's topic.
        id: The id that `add` returned.

    Returns:
        True if the message was still delayed: its id can be reused immediately, and once the transaction commits, the
        message is never published. False if the topic has no such message, or a relay has already picked it up.

    Raises:
        ConfigurationError: `id` is not a valid message id, or the table of delayed messages is missing.
        TransactionRequired: The session is in autocommit mode.
    """
    session = _unscoped(session)
    if isinstance(session, AsyncSession):
        return session.run_sync(_cancel, topic, id)
    return _cancel(session, topic, id)


def _cancel(session: Session, topic: Topic[Any], id: str) -> bool:
    parameters = {"topic": topic.name, "id": checked_id(topic.name, id)}
    if any(isinstance(instance, _NewDelayedMessage) for instance in session.new):
        session.flush()

    connection = session.connection(bind_arguments={"mapper": class_mapper(OutboxMessage)})
    require_transactional_connection(connection)
    selected = target_of(topic)
    target = _place(connection, topic, selected)
    _check_environment(connection, target)

    # An earlier version may have added the message to the selected copy
    return any(_delete(connection, outbox.tables.later, parameters) for outbox in dict.fromkeys([target, selected]))


def _delete(connection: Connection, table: Table, parameters: Mapping[str, str]) -> bool:
    with explain_missing_table(table):
        missed = None
        while not connection.execute(cancellation(table), parameters).rowcount:
            if connection.dialect.name != "postgresql":
                return False
            found = connection.scalar(replacement(table), parameters)
            if found in (None, missed):
                return False
            missed = found
    return True


def _before_delayed_insert(_mapper: object, connection: Connection, message: _NewDelayedMessage) -> None:
    require_transactional_connection(connection)
    if not message.is_placed and (session := object_session(message)) is not None:
        added = [instance for instance in session.new if isinstance(instance, _NewDelayedMessage)]
        _redirect(connection, added)
        for row in added:
            row.is_placed = True

    _check_environment(connection, message.target)
    _require_table(connection, message.target.tables.later)
    if isinstance(message.message_id, IgnorableId):
        ignore_duplicates_on(connection)


def _require_table(connection: Connection, table: Table) -> None:
    # The INSERT's own error cannot be translated here, because it is raised by the caller's flush
    known = connection.info.setdefault(KNOWN_TABLES, set())
    name = (connection.schema_for_object(table), table.name)
    if name not in known and not has_table(connection, table):
        raise missing_table(table)
    known.add(name)


def _before_insert(_mapper: object, connection: Connection, message: _NewMessage) -> None:
    """Lock the keys of all messages that a session is about to insert, until its transaction ends."""
    if isinstance(message.message_id, IgnorableId):
        ignore_duplicates_on(connection)

    session = object_session(message)
    if message.locked or session is None:
        return

    _prepare_insert(connection, [instance for instance in session.new if isinstance(instance, _NewMessage)])


def _prepare_insert(connection: Connection, added: Sequence[_NewMessage]) -> None:
    require_transactional_connection(connection)
    _redirect(connection, added)
    _check_environment(connection, added[0].target)
    _lock_keys(connection, added)


def _place(connection: Connection, topic: Topic[Any], target: Target) -> Target:
    dialect = connection.dialect  # an engine shares it only with its `execution_options` copies
    if is_settled(topic, target, dialect, dialect):
        return target

    def fetch(query: str) -> object:
        return connection.exec_driver_sql(query, execution_options={"no_parameters": True}).first()

    schema = connection.schema_for_object(target.tables.message)
    return place(topic, target, Producer(dialect, dialect, connection.engine.url.database, schema), fetch)


def _redirect(connection: Connection, added: Sequence[_NewRow]) -> None:
    """Redirect the rows for which the transaction has selected an unused copy of the outbox."""
    placed: dict[Target, Target] = {}
    for row in added:
        if row.target not in placed:
            placed[row.target] = _place(connection, row.origin, row.target)
        if (target := placed[row.target]) is row.target or isinstance(row.message_id, RedirectedId):
            continue

        redirect_on(connection)
        if isinstance(row.message_id, IgnorableId):
            ignore_duplicates_on(connection)

        table = _message_table(target) if isinstance(row, _NewMessage) else _delayed_table(target)
        marker = RedirectedId(row.message_id, table, row.due)
        vars(row).update(target=target, message_id=marker, position=marker, due_at=marker)


def _check_environment(connection: Connection, target: Target) -> None:
    check_engine_once(connection, target.tables.settings, target.environment, will_write=True)


def _lock_keys(connection: Connection, added: Sequence[_NewMessage]) -> None:
    for row in added:
        row.locked = True

    first = added[0]
    if len(added) == 1 and first.key is not None and connection.dialect.name == "postgresql":
        # The INSERT itself takes the lock, which saves a round trip
        first.position = lock_number(first.topic, first.key)
        return

    # Every process locks in the same order, so that two flushes cannot deadlock
    for target in sorted({row.target for row in added}, key=lambda target: target.tables.message.fullname):
        numbers = {lock_number(row.topic, row.key) for row in added if row.key is not None and row.target is target}
        for lock in key_locks(target, numbers, connection.dialect):
            check_locked(target, len(connection.execute(lock).all()))


def insert_last_message(session: Session) -> None:
    """If one message is the session's only pending change, insert it without a flush, which costs twice as much.

    Only the owner of the session may call this, right before it commits. Unlike a failed flush, an error here leaves
    the transaction usable, so the caller must roll back.
    """
    new = session.new
    if len(new) != 1 or session.dirty or session.deleted:
        return
    (row,) = new
    if not isinstance(row, _NewMessage) or isinstance(row.message_id, IgnorableId):
        return

    connection = session.connection()
    _prepare_insert(connection, [row])
    if isinstance(row.message_id, RedirectedId):
        return

    values = NEW_ROW | {name: value for name, value in vars(row).items() if name in row.column_names}

    try:
        is_inserted = insert_directly(connection, row.insertion, values)
    except IntegrityError as error:
        if error.orig is None or not is_duplicate(error.orig):
            raise
        raise duplicate_error(error.orig, [values]) from error.orig

    if not is_inserted:
        connection.execute(row.insertion, values)
    session.expunge(row)


# One listener for all sessions, because registering a listener per session would cost half as much as an INSERT
@event.listens_for(Session, "after_commit")
def _after_commit(session: Session) -> None:
    """Wake the relays when a session has committed messages."""
    # This event also fires for a savepoint, whose rows are not yet visible to other transactions
    if session.info.get(DESTINATIONS) and not session.in_nested_transaction():
        for destination in session.info.pop(DESTINATIONS):
            destination.wake()
