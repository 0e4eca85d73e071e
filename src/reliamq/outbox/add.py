"""Adding messages to the outbox with a session of SQLAlchemy, inside the user's own transaction (O1).

The broker is not asked.  A message that could never be sent is refused here, where the user's transaction can still be
rolled back.  A relay sends the messages of a key in the order in which their transactions committed (O3).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TypeVar

from pydantic import BaseModel
from sqlalchemy import BigInteger, BindParameter, ColumnElement, Connection, MetaData, TypeDecorator, event
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, class_mapper, object_session

from reliamq.outbox.connections import need_transaction, refuse_autocommit
from reliamq.outbox.key_locks import check_locked, key_locks, lock_number, locked_position
from reliamq.outbox.table import OutboxMessage, columns_of
from reliamq.outbox.waking import wake_relays
from reliamq.spi import Message
from reliamq.spi.messages import NO_HEADERS
from reliamq.telemetry.otel import with_trace
from reliamq.topics import Topic

__all__ = ["add", "add_all"]

M = TypeVar("M", bound=BaseModel)
HAS_ADDED = "reliamq_has_added"
"""The key in ``Session.info`` under which a session notes that it has flushed messages since its last commit."""


class _Position(TypeDecorator[int]):
    """A column type by which an INSERT on PostgreSQL locks the message's key, and then gives the row its position."""

    impl = BigInteger
    cache_ok = True

    def bind_expression(self, bindparam: BindParameter[int]) -> ColumnElement[int]:
        # The value is the number of the key's lock.  If it were an SQL expression itself, SQLAlchemy would compile the
        # statement anew for each message
        return locked_position(bindparam)


_new_rows = OutboxMessage.metadata.tables[OutboxMessage.__tablename__].to_metadata(MetaData())
_new_rows.c.position.type = _Position()


class _NewMessage(OutboxMessage):
    """An outbox row that a session is about to insert."""

    locked = False  # True once the keys of all messages in the same flush are locked, or the INSERT is going to do it
    __table__ = _new_rows
    __mapper_args__ = {  # noqa: RUF012
        "concrete": True,
        # With the position as primary key, SQLAlchemy would ask the database which position the row got
        "primary_key": [_new_rows.c.message_id, _new_rows.c.topic],
        "eager_defaults": False,
    }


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

    The message is committed or rolled back with everything else in the session (O1).  No I/O happens here.
    id: 1 to 200 printable characters, unique in the topic; None: a new id.
    Raises InvalidMessage and TooLarge as :meth:`reliamq.topics.Topic.message` does, and TransactionRequired on a
    session that commits each statement by itself.  If only its connection does so, the flush raises the error.
    """
    message = with_trace(topic.message(model, id=id, headers=headers), topic.max_message_bytes)
    _add(session, [message])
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
    _add(session, [with_trace(message, topic.max_message_bytes) for message in messages])
    return [message.id for message in messages]


def _add(session: Session | AsyncSession, messages: Sequence[Message]) -> None:
    plain = session.sync_session if isinstance(session, AsyncSession) else session
    bind = plain.get_bind(OutboxMessage)
    refuse_autocommit(bind.get_execution_options(), bind.dialect)
    plain.add_all([_NewMessage(**columns_of(message)) for message in messages])


@event.listens_for(_NewMessage, "before_insert")
def _before_insert(_mapper: object, connection: Connection, message: _NewMessage) -> None:
    """Lock the keys of all messages that a session is about to insert, until its transaction ends."""
    session = object_session(message)
    if message.locked or session is None:
        return
    refuse_autocommit(connection.get_execution_options(), connection.dialect)
    need_transaction(connection.connection.driver_connection, of_sqlalchemy=True)
    session.info[HAS_ADDED] = True
    _lock(connection, [one for one in session.new if isinstance(one, _NewMessage)])


def _lock(connection: Connection, added: Sequence[_NewMessage]) -> None:
    for one in added:
        one.locked = True
    numbers = {lock_number(one.topic, one.key) for one in added if one.key is not None}
    if len(added) == 1 and numbers and connection.dialect.name == "postgresql":
        (added[0].position,) = numbers  # the lock is part of the INSERT, which spares a round trip
        return
    for lock in key_locks(numbers, connection.dialect):
        check_locked(len(connection.execute(lock).all()))


# One listener for all sessions, because a listener for each would cost half of what an INSERT does
@event.listens_for(Session, "after_commit")
def _after_commit(session: Session) -> None:
    """Wake the relays when a session has committed messages."""
    # This is also called after a savepoint, whose rows nobody else can see yet
    if session.info.get(HAS_ADDED) and not session.in_nested_transaction():
        del session.info[HAS_ADDED]
        wake_relays()
