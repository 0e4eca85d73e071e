"""Adding messages to the outbox with a session of SQLAlchemy, inside the user's own transaction (O1).

The broker is not asked.  A message that could never be sent is refused here, where the user's transaction can still be
rolled back.  A relay sends the messages of a key in the order in which their transactions committed (O3).
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import ClassVar, TypeVar

from pydantic import BaseModel
from sqlalchemy import BigInteger, BindParameter, ColumnElement, Connection, MetaData, TypeDecorator, event
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, class_mapper, object_session

from reliamq.outbox.connections import need_transaction, refuse_autocommit
from reliamq.outbox.key_locks import check_locked, key_locks, lock_number, locked_position
from reliamq.outbox.table import OutboxMessage, columns_of
from reliamq.outbox.target import Target, target_of
from reliamq.outbox.waking import wake_relays
from reliamq.spi import Message
from reliamq.spi.messages import NO_HEADERS
from reliamq.telemetry.otel import with_trace
from reliamq.topics import Topic

__all__ = ["add", "add_all"]

M = TypeVar("M", bound=BaseModel)
HAS_ADDED = "reliamq_has_added"
"""The key in ``Session.info`` under which a session notes the outboxes it has added to since its last commit."""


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
    topic: str
    key: bytes | None
    position: int
    locked = False  # True once the keys of all messages in the same flush are locked, or the INSERT is going to do it


_CLASSES: dict[Target, type] = {}
_MAPPING = threading.Lock()


def _map_class(target: Target) -> type:
    """Return the class of new rows for an outbox, and map it if no other thread has done so."""
    with _MAPPING:
        if target not in _CLASSES:
            made = _new_class(target, f"_NewMessage{len(_CLASSES)}")
            # SQLAlchemy remembers the tables that a flush writes.  If a flush in another thread worked them out while
            # the next class is being mapped, it could remember them without that class's table
            _ = class_mapper(made).base_mapper._sorted_tables
            _CLASSES[target] = made
        return _CLASSES[target]


def _new_class(target: Target, name: str) -> type:
    table = target.tables.message.to_metadata(MetaData())
    table.c.position.type = _Position(target)
    # With the position as primary key, SQLAlchemy would ask the database which position the row got
    mapping = {"concrete": True, "primary_key": [table.c.message_id, table.c.topic], "eager_defaults": False}
    made = type(name, (OutboxMessage, _NewMessage), {"__table__": table, "__mapper_args__": mapping, "target": target})
    event.listen(made, "before_insert", _before_insert)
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
) -> str:
    """Add ``model`` to the session as a message for ``topic``, and return the message's id.

    The message is committed or rolled back with everything else in the session (O1).  No statement runs here.
    It goes to the outbox of the topic's application.  If there is none, the configured ``tables`` name the outbox.
    id: 1 to 200 printable characters, unique in the topic; None: a new id.
    Raises InvalidMessage and TooLarge as :meth:`reliamq.topics.Topic.message` does, and TransactionRequired on a
    session that commits each statement by itself.  If only its connection does so, the flush raises the error.
    """
    message = with_trace(topic.message(model, id=id, headers=headers), topic.room)
    _add(session, target_of(topic), [message])
    return message.id


def add_all(
    session: Session | AsyncSession,
    topic: Topic[M],
    models: Iterable[M],
    *,
    headers: Mapping[str, str] = NO_HEADERS,
) -> Sequence[str]:
    """Add a message for each model, and return the messages' ids in the order of the models; see :func:`add`.

    If one of the models cannot be sent, no message is added.  headers: every message gets these headers.
    """
    messages = [topic.message(model, headers=headers) for model in models]
    _add(session, target_of(topic), [with_trace(message, topic.room) for message in messages])
    return [message.id for message in messages]


def _add(session: Session | AsyncSession, target: Target, messages: Sequence[Message]) -> None:
    plain = session.sync_session if isinstance(session, AsyncSession) else session
    bind = plain.get_bind(OutboxMessage)
    refuse_autocommit(bind.get_execution_options(), bind.dialect)
    new_message = _CLASSES.get(target) or _map_class(target)
    plain.add_all([new_message(**columns_of(message)) for message in messages])


def _before_insert(_mapper: object, connection: Connection, message: _NewMessage) -> None:
    """Lock the keys of all messages that a session is about to insert, until its transaction ends."""
    session = object_session(message)
    if message.locked or session is None:
        return
    refuse_autocommit(connection.get_execution_options(), connection.dialect)
    need_transaction(connection.connection.driver_connection, of_sqlalchemy=True)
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
