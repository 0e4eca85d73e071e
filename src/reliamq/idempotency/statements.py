"""The SQL statements that write to the inbox. They are cached, because building one costs more than running it."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from sqlalchemy import (
    Double,
    Insert,
    Integer,
    Select,
    String,
    Table,
    Update,
    bindparam,
    func,
    insert,
    literal_column,
    select,
    update,
)

from reliamq.database import now_seconds
from reliamq.database.safeguards.replication import SHOW_WARNINGS, touched
from reliamq.handlers.fingerprints import fingerprint_in
from reliamq.idempotency.lock_timeouts import postgresql_lock_timeouts
from reliamq.idempotency.lock_waits import LockTimeouts
from reliamq.idempotency.tables import key_of
from reliamq.spi import ProcessedId

__all__ = [
    "BuildInsert",
    "Row",
    "fingerprint_row",
    "insert_id",
    "insert_id_on_postgresql",
    "row_of",
    "select_id",
    "select_other_fingerprint",
    "touch_id",
]

type Row = dict[str, str | float]
type BuildInsert = Callable[[ProcessedId, str], tuple[Insert, Row]]
"""Takes a processed id and a SQLAlchemy dialect name, and returns the insert that begins a handler's transaction."""


def row_of(identity: ProcessedId, keep: float) -> Row:
    """Return the parameters of `insert_id` for a processed id that is kept for `keep` seconds."""
    return {**key_of(identity), "keep": keep}


def fingerprint_row(identity: ProcessedId) -> Row:
    """Return the additional parameter of `insert_id` that stores a fingerprint, if the processed id has one."""
    fingerprint = fingerprint_in(identity)
    return {} if fingerprint is None else {"fingerprint": fingerprint}


@cache
def select_id(table: Table) -> Select[Any]:
    """Return a query that finds a processed id. It takes the parameters of the insert."""
    return select(table.c.message_id).where(*(column == bindparam(column.name) for column in table.primary_key))


@cache
def select_other_fingerprint(table: Table) -> Select[Any]:
    """Return a query that finds a processed id if it has another fingerprint. It takes the parameters of the insert."""
    return select_id(table).where(table.c.fingerprint != bindparam("fingerprint"))


@cache
def insert_id(table: Table) -> Insert:
    """Return the statement that inserts a processed id."""
    return insert(table).values(expires_at=now_seconds() + bindparam("keep", type_=Double()))


@cache
def insert_id_on_postgresql(table: Table, timeouts: LockTimeouts, *, limits_idle_time: bool) -> Insert:
    """Return a statement that inserts a processed id, and configures its transaction in the same round trip."""
    limit_wait, after_wait = postgresql_lock_timeouts(timeouts)
    expires_at = now_seconds() + bindparam("keep", type_=Double()) + SHOW_WARNINGS + literal_column(limit_wait, Integer)
    if limits_idle_time:  # ends the transaction of a machine that has vanished
        limit = func.set_config("idle_in_transaction_session_timeout", bindparam("idle", type_=String()), True)
        expires_at += 0 * func.length(limit, type_=Integer())
    return insert(table).values(expires_at=expires_at).returning(literal_column(after_wait))


def touch_id(table: Table, identity: ProcessedId, dialect: str) -> tuple[Update, dict[str, str]]:
    """Return a statement that rewrites a processed id, so that its commit waits for a standby, and its parameters."""
    return _touch(table, dialect), {f"the_{column}": value for column, value in key_of(identity).items()}


@cache
def _touch(table: Table, dialect: str) -> Update:
    expires_at = touched(table.c.expires_at)
    if dialect == "postgresql":
        expires_at += SHOW_WARNINGS

    key = [column == bindparam(f"the_{column.name}") for column in table.primary_key]
    return update(table).where(*key).values(expires_at=expires_at)
