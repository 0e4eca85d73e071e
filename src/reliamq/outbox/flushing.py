"""Prepares the INSERT of a session's new messages when it flushes, or defers it to the commit."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from weakref import WeakSet

from sqlalchemy import Connection, Table, event
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session, SessionTransaction, class_mapper, object_session

from reliamq.database import has_table
from reliamq.database.driver_connections import require_transactional_connection
from reliamq.database.inserts.direct import insert_directly
from reliamq.database.schema.environment_mark import check_engine_once
from reliamq.outbox.deferral.sessions import can_defer, defer, has_deferred, insert_deferred
from reliamq.outbox.due import missing_table
from reliamq.outbox.duplicates import IgnorableId, duplicate_error, ignore_duplicates_on, is_duplicate
from reliamq.outbox.placement import Producer, is_settled, place
from reliamq.outbox.redirection import RedirectedId, redirect_on
from reliamq.outbox.session_rows import (
    NewDelayedMessage,
    NewMessage,
    NewRow,
    delayed_table,
    lock_keys,
    message_table,
    values_of,
)
from reliamq.outbox.table import OutboxMessage
from reliamq.outbox.target import Target
from reliamq.topics import Topic

__all__ = ["DESTINATIONS", "check_environment", "defer_keyed_messages", "insert_last_message", "place_on"]

DESTINATIONS = "reliamq_has_added"
"""The `Session.info` key for the relays that the session's next commit wakes."""
HAS_DEFERRED = "reliamq_has_deferred"
"""The `Session.info` key that is present once a session has deferred a message."""
KNOWN_TABLES = "reliamq_has_found"
"""The `Connection.info` key for the tables of delayed messages that are known to exist."""

_committing: WeakSet[SessionTransaction | None] = WeakSet()


@event.listens_for(Session, "before_commit")
def _note_commit(session: Session) -> None:
    if DESTINATIONS in session.info and not session.in_nested_transaction():
        _committing.add(session.get_transaction())


@event.listens_for(Session, "before_flush")
def _before_flush(session: Session, _context: object, _instances: object) -> None:
    if DESTINATIONS in session.info:
        defer_keyed_messages(session)


def defer_keyed_messages(session: Session) -> None:
    """Take the keyed messages out of a flush, unless that flush is the best place to lock their keys."""
    is_last_flush = session.get_transaction() in _committing
    if is_last_flush and HAS_DEFERRED not in session.info:
        return

    keyed = [row for row in session.new if isinstance(row, NewMessage) and row.key is not None and not row.locked]
    if not keyed or any(row.may_be_duplicate for row in keyed):
        return

    connection = session.connection(bind_arguments={"mapper": class_mapper(OutboxMessage)})
    if not can_defer(connection) or (is_last_flush and not has_deferred(connection)):
        return

    _prepare(connection, keyed)
    session.info[HAS_DEFERRED] = True
    for row in keyed:
        session.expunge(row)
    defer(connection, keyed)


@event.listens_for(NewDelayedMessage, "before_insert", propagate=True)
def _before_delayed_insert(_mapper: object, connection: Connection, message: NewDelayedMessage) -> None:
    require_transactional_connection(connection)
    if not message.is_placed and (session := object_session(message)) is not None:
        added = [instance for instance in session.new if isinstance(instance, NewDelayedMessage)]
        _redirect(connection, added)
        for row in added:
            row.is_placed = True

    check_environment(connection, message.target)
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


@event.listens_for(NewMessage, "before_insert", propagate=True)
def _before_insert(_mapper: object, connection: Connection, message: NewMessage) -> None:
    """Lock the keys of all messages that a session is about to insert, until its transaction ends."""
    session = object_session(message)
    if message.locked or session is None:
        return

    added = [instance for instance in session.new if isinstance(instance, NewMessage)]
    _prepare(connection, added)
    vars(added[0]).update(_lock(connection, added))


def _prepare(connection: Connection, added: Sequence[NewMessage]) -> None:
    require_transactional_connection(connection)
    if any(isinstance(row.message_id, IgnorableId) for row in added):
        ignore_duplicates_on(connection)

    _redirect(connection, added)
    check_environment(connection, added[0].target)


def _lock(connection: Connection, added: Sequence[NewMessage]) -> dict[str, int]:
    if any(row.key is not None for row in added):
        insert_deferred(connection)  # they were added earlier, and may have the same keys

    for row in added:
        row.locked = True
    return lock_keys(connection, added)


def place_on(connection: Connection, topic: Topic[Any], target: Target) -> Target:
    """Return the outbox that relays read, which differs from `target` if the connection selects an unused copy."""
    dialect = connection.dialect  # an engine shares it only with its `execution_options` copies
    if is_settled(topic, target, dialect, dialect):
        return target

    def fetch(query: str) -> object:
        return connection.exec_driver_sql(query, execution_options={"no_parameters": True}).first()

    schema = connection.schema_for_object(target.tables.message)
    return place(topic, target, Producer(dialect, dialect, connection.engine.url.database, schema), fetch)


def _redirect(connection: Connection, added: Sequence[NewRow]) -> None:
    """Redirect the rows for which the transaction has selected an unused copy of the outbox."""
    placed: dict[Target, Target] = {}
    for row in added:
        if row.target not in placed:
            placed[row.target] = place_on(connection, row.origin, row.target)
        if (target := placed[row.target]) is row.target or isinstance(row.message_id, RedirectedId):
            continue

        redirect_on(connection)
        if isinstance(row.message_id, IgnorableId):
            ignore_duplicates_on(connection)

        table = message_table(target) if isinstance(row, NewMessage) else delayed_table(target)
        marker = RedirectedId(row.message_id, table, row.due)
        vars(row).update(target=target, message_id=marker, position=marker, due_at=marker)


def check_environment(connection: Connection, target: Target) -> None:
    """Raise an error if the connection's database belongs to another environment than the producer."""
    check_engine_once(connection, target.tables.settings, target.environment, will_write=True)


def insert_last_message(session: Session) -> None:
    """If one message is the session's only pending change, insert it without a flush, which costs twice as much.

    Only the owner of the session may call this, right before it commits. Unlike a failed flush, an error here leaves
    the transaction usable, so the caller must roll back.
    """
    new = session.new
    if len(new) != 1 or session.dirty or session.deleted:
        return
    (row,) = new
    if not isinstance(row, NewMessage) or isinstance(row.message_id, IgnorableId):
        return

    connection = session.connection()
    _prepare(connection, [row])
    if isinstance(row.message_id, RedirectedId) or has_deferred(connection):
        return

    values = values_of(row) | _lock(connection, [row])
    try:
        is_inserted = insert_directly(connection, row.insertion, values)
    except IntegrityError as error:
        if error.orig is None or not is_duplicate(error.orig):
            raise
        raise duplicate_error(error.orig, [values]) from error.orig

    if not is_inserted:
        connection.execute(row.insertion, values)
    session.expunge(row)
