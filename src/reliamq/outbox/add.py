"""Adding messages to the outbox with a session of SQLAlchemy, inside the user's own transaction (O1).

The broker is not asked.  A message that could never be sent is refused here, where the user's transaction can still be
rolled back.  A relay sends the messages of a key in the order in which their transactions committed (O3).
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, ClassVar, TypeVar, overload

from pydantic import BaseModel
from sqlalchemy import BigInteger, BindParameter, ColumnElement, Connection, MetaData, Table, TypeDecorator, event
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, class_mapper, object_session

from reliamq.database import has_table
from reliamq.outbox.awaiting import explain_if_awaited
from reliamq.outbox.connections import need_transaction, refuse_autocommit
from reliamq.outbox.due import Due, cancellation, checked_id, due_of, missing_table, needing, replacement
from reliamq.outbox.duplicates import SESSION_TABLE, IgnorableId, ignore_duplicates_on
from reliamq.outbox.key_locks import check_locked, key_locks, lock_number, locked_position
from reliamq.outbox.messages import create_message
from reliamq.outbox.table import OutboxMessage, columns_of
from reliamq.outbox.target import Target, target_of
from reliamq.outbox.wakeup import wake_relays
from reliamq.spi import Message
from reliamq.spi.messages import NO_HEADERS
from reliamq.topics import Topic

__all__ = ["add", "add_all", "cancel"]

M = TypeVar("M", bound=BaseModel)
HAS_ADDED = "reliamq_has_added"
"""The key in `Session.info` under which a session notes the outboxes it has added to since its last commit."""
HAS_FOUND = "reliamq_has_found"
"""The key in `Connection.info` under which a connection notes the tables for later messages that it has found."""


class _Position(TypeDecorator[int]):
    """A column type by which an INSERT on PostgreSQL locks the message's key, and then gives the row its position."""

    impl = BigInteger
    cache_ok = True

    def __init__(self, target: Target) -> None:
        super().__init__()
        self.target = target

    def bind_expression(self, bindparam: BindParameter[int]) -> ColumnElement[int]:
        # The value is the number of the key's lock.  If it were an SQL expression itself, SQLAlchemy would compile the
        # statement anew for each message
        return locked_position(self.target, bindparam)


class _NewMessage:
    """An outbox row that a session is about to insert.  Each outbox has a mapped subclass."""

    target: ClassVar[Target]
    message_id: str | IgnorableId
    topic: str
    key: bytes | None
    position: int
    locked = False  # True once the keys of all messages in the same flush are locked, or the INSERT is going to do it


class _NewLaterMessage:
    """A row for later that a session is about to insert.  Its key is locked only when a relay moves it."""

    target: ClassVar[Target]
    message_id: str | IgnorableId


_CLASSES: dict[Target, type] = {}
_LATER_CLASSES: dict[Target, type] = {}
_MAPPING = threading.Lock()


def _map_class(classes: dict[Target, type], new_class: Callable[[Target], type], target: Target) -> type:
    """Return a class of new rows for an outbox from `classes`, and map it if no other thread has done so."""
    with _MAPPING:
        if target not in classes:
            made = new_class(target)
            # SQLAlchemy remembers the tables that a flush writes.  If a flush in another thread worked them out while
            # the next class is being mapped, it could remember them without that class's table
            _ = class_mapper(made).base_mapper._sorted_tables
            classes[target] = made
        return classes[target]


def _new_class(target: Target) -> type:
    name, table = f"_NewMessage{len(_CLASSES)}", target.tables.message.to_metadata(MetaData())
    table.info = {SESSION_TABLE: True}
    table.c.position.type = _Position(target)
    # With the position as primary key, SQLAlchemy would ask the database which position the row got
    mapping = {"concrete": True, "primary_key": [table.c.message_id, table.c.topic], "eager_defaults": False}
    made = type(name, (OutboxMessage, _NewMessage), {"__table__": table, "__mapper_args__": mapping, "target": target})
    event.listen(made, "before_insert", _before_insert)
    return made


def _new_later_class(target: Target) -> type:
    # As a subclass of OutboxMessage it goes to the same database if a session has several
    name, table = f"_NewLaterMessage{len(_LATER_CLASSES)}", target.tables.later.to_metadata(MetaData())
    table.info = {SESSION_TABLE: True}
    body = {"__table__": table, "__mapper_args__": {"concrete": True, "eager_defaults": False}, "target": target}
    made = type(name, (OutboxMessage, _NewLaterMessage), body)
    event.listen(made, "before_insert", _before_insert_for_later)
    return made


# A flush writes unrelated tables in the order of this name.  The outbox comes last, so that no transaction with one
# flush waits for a business row while it has keys locked
class_mapper(OutboxMessage)._sort_key = "~"


def add(
    session: Session | AsyncSession,
    topic: Topic[M],
    model: M,
    *,
    id: str | None = None,  # the field's name in CloudEvents
    headers: Mapping[str, str] = NO_HEADERS,
    at: datetime | None = None,
    delay: timedelta | None = None,
    ignore_duplicate: bool = False,
) -> str:
    """Add `model` to the session as a message for `topic`, and return the message's id.

    The message is committed or rolled back with everything else in the session (O1).  No statement runs here.
    It goes to the outbox of the topic's application.  If there is none, the configured `tables` name the outbox.
    id: 1 to 200 printable characters, unique in the topic; None: a new id.
    at, delay: the message is sent only at this moment, which needs a time zone, or so long after the flush, by the
        database's clock.  Until then `cancel` can take it back, and other messages of its key do not wait.
    ignore_duplicate: if a message with this id is still pending, keep that one and add nothing.  Otherwise the flush
        raises IntegrityError.
    Raises InvalidMessage and TooLarge as `reliamq.topics.Topic.message` does, and TransactionRequired on a
    session that commits each statement by itself.  If only its connection does so, the flush raises the error.
    Raises ConfigurationError if `at` or `delay` is wrong; so does the flush if the database has no table for them.
    """
    message = create_message(topic, model, id=id, headers=headers)
    _add(session, target_of(topic), [message], due_of(topic.name, at, delay), ignore_duplicate)
    return explain_if_awaited(message.id)


def add_all(
    session: Session | AsyncSession,
    topic: Topic[M],
    models: Iterable[M],
    *,
    headers: Mapping[str, str] = NO_HEADERS,
    at: datetime | None = None,
    delay: timedelta | None = None,
) -> Sequence[str]:
    """Add a message for each model, and return the messages' ids in the order of the models; see `add`.

    If one of the models cannot be sent, no message is added.  headers, at, delay: they hold for every message.
    """
    messages = [create_message(topic, model, headers=headers) for model in models]
    _add(session, target_of(topic), messages, due_of(topic.name, at, delay))
    return explain_if_awaited([message.id for message in messages])


def _add(
    session: Session | AsyncSession,
    target: Target,
    messages: Sequence[Message],
    due: Due | None,
    ignore_duplicate: bool = False,
) -> None:
    plain = session.sync_session if isinstance(session, AsyncSession) else session
    bind = plain.get_bind(OutboxMessage)
    refuse_autocommit(bind.get_execution_options(), bind.dialect)
    if ignore_duplicate:
        plain.add_all([_ignorable_row(target, message, due) for message in messages])
        return
    if due is None:
        new_message = _CLASSES.get(target) or _map_class(_CLASSES, _new_class, target)
        plain.add_all([new_message(**columns_of(message)) for message in messages])
        return
    new_message = _LATER_CLASSES.get(target) or _map_class(_LATER_CLASSES, _new_later_class, target)
    due_at = Due.after(due.seconds) if due.is_delay else due.seconds
    plain.add_all([new_message(**columns_of(message), due_at=due_at) for message in messages])


def _ignorable_row(target: Target, message: Message, due: Due | None) -> object:
    marker = IgnorableId(message.id, due)
    # With a position, the ORM expects no result from an INSERT that may be skipped, and batches these rows separately
    values = {**columns_of(message), "message_id": marker, "position": marker}
    if due is None:
        return _map_class(_CLASSES, _new_class, target)(**values)
    return _map_class(_LATER_CLASSES, _new_later_class, target)(**values, due_at=marker)


@overload
def cancel(session: Session, topic: Topic[Any], id: str) -> bool: ...
@overload
def cancel(session: AsyncSession, topic: Topic[Any], id: str) -> Coroutine[Any, Any, bool]: ...
def cancel(session: Session | AsyncSession, topic: Topic[Any], id: str) -> bool | Coroutine[Any, Any, bool]:
    """Take back a message that was added with `at` or `delay`.  With an `AsyncSession`, await the result.

    Return True if the message was still waiting: once the transaction commits it is never sent, and its id is free at
    once.  Return False if the topic has no such message, or if the message is on its way already.
    If another transaction is rescheduling the message, wait for it and cancel the rescheduled message.
    This executes a DELETE, after a flush if the session has new messages for later.
    Raises ConfigurationError if `id` is no id or the database has no table for such messages, TransactionRequired as
    `add` does, and the errors of SQLAlchemy.  Cancelled: the row may be deleted, so roll the transaction back.
    """
    if isinstance(session, AsyncSession):
        return session.run_sync(_cancel, topic, id)
    return _cancel(session, topic, id)


def _cancel(session: Session, topic: Topic[Any], id: str) -> bool:
    names, table = {"topic": topic.name, "id": checked_id(topic.name, id)}, target_of(topic).tables.later
    if any(isinstance(one, _NewLaterMessage) for one in session.new):
        session.flush()
    connection = session.connection(bind_arguments={"mapper": class_mapper(OutboxMessage)})
    _need_transaction(connection)
    with needing(table):
        missed = None
        while not connection.execute(cancellation(table), names).rowcount:
            if connection.dialect.name != "postgresql":
                return False
            found = connection.scalar(replacement(table), names)
            if found in (None, missed):
                return False
            missed = found
    return True


def _need_transaction(connection: Connection) -> None:
    refuse_autocommit(connection.get_execution_options(), connection.dialect)
    need_transaction(connection.connection.driver_connection, of_sqlalchemy=True)


def _before_insert_for_later(_mapper: object, connection: Connection, message: _NewLaterMessage) -> None:
    _need_transaction(connection)
    _need_table(connection, message.target.tables.later)
    if isinstance(message.message_id, IgnorableId):
        ignore_duplicates_on(connection)


def _need_table(connection: Connection, table: Table) -> None:
    # The error of the INSERT itself cannot be explained here, because it arises in the user's flush
    found, name = connection.info.setdefault(HAS_FOUND, set()), (connection.schema_for_object(table), table.name)
    if name not in found and not has_table(connection, table):
        raise missing_table(table)
    found.add(name)


def _before_insert(_mapper: object, connection: Connection, message: _NewMessage) -> None:
    """Lock the keys of all messages that a session is about to insert, until its transaction ends."""
    if isinstance(message.message_id, IgnorableId):
        ignore_duplicates_on(connection)

    session = object_session(message)
    if message.locked or session is None:
        return
    _need_transaction(connection)
    added = [one for one in session.new if isinstance(one, _NewMessage)]
    session.info.setdefault(HAS_ADDED, set()).update(one.target for one in added)
    _lock(connection, added)


def _lock(connection: Connection, added: Sequence[_NewMessage]) -> None:
    for one in added:
        one.locked = True
    first = added[0]
    if len(added) == 1 and first.key is not None and connection.dialect.name == "postgresql":
        first.position = lock_number(
            first.topic, first.key
        )  # the lock is part of the INSERT, which spares a round trip
        return
    # In the same order in every process, so that two flushes cannot wait for each other
    for target in sorted({one.target for one in added}, key=lambda target: target.tables.message.fullname):
        numbers = {lock_number(one.topic, one.key) for one in added if one.key is not None and one.target is target}
        for lock in key_locks(target, numbers, connection.dialect):
            check_locked(target, len(connection.execute(lock).all()))


# One listener for all sessions, because a listener for each would cost half of what an INSERT does
@event.listens_for(Session, "after_commit")
def _after_commit(session: Session) -> None:
    """Wake the relays when a session has committed messages."""
    # This is also called after a savepoint, whose rows nobody else can see yet
    if session.info.get(HAS_ADDED) and not session.in_nested_transaction():
        for target in session.info.pop(HAS_ADDED):
            wake_relays(target.tables.settings)
