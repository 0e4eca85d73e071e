"""The ORM objects that stand for a session's new messages until they are inserted."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, ClassVar

from sqlalchemy import BigInteger, BindParameter, ColumnElement, Connection, Insert, MetaData, Table, TypeDecorator
from sqlalchemy.orm import class_mapper

from reliamq.database.sqlalchemy_internals import cache_flush_tables, flush_last
from reliamq.outbox.due import Due
from reliamq.outbox.duplicates import SESSION_TABLE, IgnorableId
from reliamq.outbox.key_locks import check_locked, lock_number, locked_position, sorted_locks
from reliamq.outbox.redirection import RedirectedId
from reliamq.outbox.table import NEW_ROW, OutboxMessage, columns_of
from reliamq.outbox.target import Target
from reliamq.spi import Message
from reliamq.topics import Topic

__all__ = [
    "NewDelayedMessage",
    "NewMessage",
    "NewRow",
    "delayed_table",
    "lock_keys",
    "message_table",
    "new_row",
    "values_of",
]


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


class NewRow:
    """A row that a session has not inserted yet. `target` is that of its class, unless the row was redirected."""

    target: Target
    origin: Topic[Any]
    message_id: str | IgnorableId | RedirectedId
    due: Due | None = None
    may_be_duplicate = False  # whether the caller has chosen its id, and expects a flush to report a duplicate


class NewMessage(NewRow):
    """A pending outbox row in a session. Each outbox has its own mapped subclass."""

    insertion: ClassVar[Insert]
    column_names: ClassVar[frozenset[str]]
    topic: str
    key: bytes | None
    body: bytes
    locked = False  # True once the keys of all messages in the flush are locked, or the INSERT will lock the key


class NewDelayedMessage(NewRow):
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
def message_table(target: Target) -> Table:
    table = target.tables.message.to_metadata(MetaData())
    table.info = {SESSION_TABLE: True}
    table.c.position.type = _Position(target)
    return table


def _new_class(target: Target) -> type:
    table = message_table(target)
    # With the position as the primary key, SQLAlchemy would fetch each row's position from the database
    mapper_args = {"concrete": True, "primary_key": [table.c.message_id, table.c.topic], "eager_defaults": False}
    insertion = table.insert().inline()
    namespace = {"__table__": table, "__mapper_args__": mapper_args, "target": target, "insertion": insertion}
    namespace["column_names"] = frozenset(table.c.keys()) - {"position"}
    return type(f"_NewMessage{len(_CLASSES)}", (OutboxMessage, NewMessage), namespace)


@cache
def delayed_table(target: Target) -> Table:
    table = target.tables.later.to_metadata(MetaData())
    table.info = {SESSION_TABLE: True}
    return table


def _new_delayed_class(target: Target) -> type:
    table = delayed_table(target)
    namespace = {"__table__": table, "__mapper_args__": {"concrete": True, "eager_defaults": False}, "target": target}
    # As a subclass of OutboxMessage, it uses the same bind in a session with several databases
    return type(f"_NewDelayedMessage{len(_DELAYED_CLASSES)}", (OutboxMessage, NewDelayedMessage), namespace)


# So that a transaction with a single flush never waits for a business row while it holds key locks
flush_last(class_mapper(OutboxMessage))


def new_row(target: Target, topic: Topic[Any], message: Message, due: Due | None, *, ignore_duplicate: bool) -> NewRow:
    """Return the object for a message, which belongs to no session yet."""
    values = columns_of(message)
    if due is None:
        row: NewRow = (_CLASSES.get(target) or _map_class(_CLASSES, _new_class, target))()
    else:
        row = (_DELAYED_CLASSES.get(target) or _map_class(_DELAYED_CLASSES, _new_delayed_class, target))()
        values |= {"due": due, "due_at": Due.after(due.seconds) if due.is_delay else due.seconds}

    if ignore_duplicate:
        marker = IgnorableId(message, topic.codec, due)
        # With a position, the ORM expects no result from an INSERT that may be skipped, and batches it separately
        values |= {"message_id": marker, "position": marker, "due_at": marker}

    # An INSERT needs no change history, which the constructor would record
    vars(row).update(values, origin=topic)
    return row


def values_of(row: NewMessage) -> dict[str, object]:
    """Return the parameters of `row.insertion`, without a position."""
    return NEW_ROW | {name: value for name, value in vars(row).items() if name in row.column_names}


def lock_keys(connection: Connection, rows: Sequence[NewMessage]) -> dict[str, int]:
    """Lock the keys of the rows until the transaction ends, and return further parameters for their INSERT."""
    first = rows[0]
    if len(rows) == 1 and first.key is not None and connection.dialect.name == "postgresql":
        return {"position": lock_number(first.topic, first.key)}  # the INSERT takes the lock, which saves a round trip

    for target, lock in sorted_locks([(row.target, row.topic, row.key) for row in rows], connection.dialect):
        check_locked(target, len(connection.execute(lock).all()))
    return {}
