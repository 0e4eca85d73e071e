"""Keeps the messages of a key in commit order: a transaction that adds a message locks the key until it ends.

PostgreSQL and MySQL give a row its position at INSERT, and show the row to others at COMMIT.  Without the lock, two
transactions with the same key could commit in the other order, and a relay would send the later message first (O3).
SQLite has one writer at a time and needs no lock.

A session of SQLAlchemy writes its rows in one *flush* or in several.  The locks of one flush are taken in a fixed
order, so two transactions with one flush each cannot deadlock.  Transactions that flush several times can.  The
database then ends one of them with an error, and you must run it again.  To avoid that, add all messages of a
transaction in one flush.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from typing import Any

from sqlalchemy import (
    BigInteger,
    BindParameter,
    Boolean,
    ColumnElement,
    Dialect,
    Integer,
    Select,
    Table,
    bindparam,
    cast,
    func,
    literal_column,
    select,
)
from sqlalchemy.dialects import postgresql
from sqlalchemy.ext.asyncio import AsyncConnection
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.functions import FunctionElement

from reliamq.database import MYSQL, name_of
from reliamq.outbox.positions import by_position
from reliamq.outbox.table import KEY_LOCKS
from reliamq.outbox.target import Target
from reliamq.spi import ConfigurationError

__all__ = ["check_locked", "key_locks", "lock_free_keys", "lock_number", "locked_position"]

KEY_SPACE, SLOT_SPACE = 0x524C4D51, 0x524C4D52  # "RLMQ" keeps our advisory locks apart from the user's
SLOTS = 256
"""Groups of keys on PostgreSQL."""
MANY = 1_000
"""A flush with more keys than this locks whole groups of keys instead of single ones, because PostgreSQL's table of
locks has room for 6,400 locks of all transactions together, unless `max_locks_per_transaction` was raised.  A
transaction that reaches this number with several statements does the same from then on, where it need not wait.
"""
KEY_COUNT = "reliamq.locked_keys"
"""The transaction-local setting in which PostgreSQL counts the key locks that a transaction has asked for."""


def lock_number(topic: str, key: bytes) -> int:
    """Return the number of the lock for a key of a topic."""
    return zlib.crc32(topic.encode() + b"\0" + key) - 2**31  # signed, with 32 bits; a few keys may share a number


def key_locks(target: Target, numbers: Iterable[int], dialect: Dialect) -> Sequence[Select[Any]]:
    """Return the statements that lock keys until the transaction ends.  numbers: `lock_number` of each key."""
    chosen = set(numbers)
    if chosen and dialect.name == "postgresql":
        return [_postgresql_locks(target, chosen)]
    if dialect.name in MYSQL:
        return _mysql_locks(target.tables.key_lock, chosen)
    return []


async def lock_free_keys(connection: AsyncConnection, target: Target, numbers: set[int]) -> set[int]:
    """Take those of the locks of `key_locks` that are free, and return their numbers.  This does not wait."""
    if numbers and connection.dialect.name == "postgresql":
        wanted = bindparam("numbers", sorted(numbers), postgresql.ARRAY(Integer))
        number = func.unnest(wanted).table_valued("number").render_derived().c.number
        in_group = func.pg_try_advisory_xact_lock_shared(_space(target, SLOT_SPACE), number.op("&")(SLOTS - 1))
        alone = func.pg_try_advisory_xact_lock(_space(target, KEY_SPACE), number)
        return set(await connection.scalars(select(number).where(in_group, alone)))
    if numbers and connection.dialect.name in MYSQL:
        table = target.tables.key_lock
        rows = select(table.c.slot).where(table.c.slot.in_({number % KEY_LOCKS for number in numbers}))
        slots = set(await connection.scalars(by_position(rows, table).with_for_update(skip_locked=True)))
        return {number for number in numbers if number % KEY_LOCKS in slots}
    return numbers


class locked_position(FunctionElement[int]):  # noqa: N801  # reads as an SQL function in statements
    """An SQL expression for PostgreSQL that takes the lock of a key, and then returns the position for a new row."""

    name = "locked_position"
    inherit_cache = True
    type = BigInteger()

    def __init__(self, target: Target, number: BindParameter[int]) -> None:
        super().__init__(number, name_of(target.tables.message), _space(target, SLOT_SPACE), _space(target, KEY_SPACE))


@compiles(locked_position, "postgresql")
def _postgresql_locked_position(element: locked_position, compiler: SQLCompiler, **options: Any) -> str:
    number, table, slot_space, key_space = [compiler.process(one, **options) for one in element.clauses]
    locked = _key_lock_sql(f"CAST({number} AS integer)", slot_space, key_space)
    return f"CASE WHEN {locked} THEN nextval(pg_get_serial_sequence({table}, 'position')) END"


class _locked_key(FunctionElement[bool]):  # noqa: N801  # reads as an SQL function in statements
    """An SQL expression for PostgreSQL that takes the lock of a key.  Arguments: those of `_key_lock_sql`."""

    name = "locked_key"
    inherit_cache = True
    type = Boolean()


@compiles(_locked_key, "postgresql")
def _postgresql_locked_key(element: _locked_key, compiler: SQLCompiler, **options: Any) -> str:
    return _key_lock_sql(*[compiler.process(clause, **options) for clause in element.clauses])


def _key_lock_sql(key: str, slot_space: str, key_space: str) -> str:
    """Return SQL that locks a key, or its whole group after `MANY` keys, and then evaluates to true.

    Lock escalation never waits, because a writer that holds the group's shared lock may be waiting for one of this
    transaction's keys.  The extra lock with the number `SLOTS` lets only one transaction escalate at a time, so that
    two cannot each take a group that the other needs.
    """
    slot = f"{key} & {SLOTS - 1}"
    before = f"coalesce(nullif(current_setting('{KEY_COUNT}', true), ''), '0')::integer"
    count = f"set_config('{KEY_COUNT}', ({before} + 1)::text, true)::integer"

    # PostgreSQL evaluates nothing but CASE in a fixed order (manual, 4.2.14)
    escalated = (
        f"CASE WHEN {count} <= {MANY} THEN false "
        f"WHEN pg_try_advisory_xact_lock({slot_space}, {SLOTS}) "
        f"THEN pg_try_advisory_xact_lock({slot_space}, {slot}) END"
    )
    # The shared lock on the key's group keeps out transactions that lock the whole group
    return (
        f"CASE WHEN {escalated} THEN true "
        f"WHEN pg_advisory_xact_lock_shared({slot_space}, {slot})::text IS NOT NULL "
        f"THEN pg_advisory_xact_lock({key_space}, {key})::text IS NOT NULL END"
    )


def _space(target: Target, space: int) -> ColumnElement[int]:
    """Return SQL for the first of the two numbers of an advisory lock."""
    fixed = literal_column(str(space), Integer)
    if not target.has_own_locks:
        return fixed
    # The table's number is the same whether a session finds the table by its search_path or by its full name
    return fixed.op("#")(cast(cast(name_of(target.tables.message), postgresql.REGCLASS), Integer))


def _postgresql_locks(target: Target, numbers: set[int]) -> Select[Any]:
    slots = _space(target, SLOT_SPACE)
    many = len(numbers) > MANY
    wanted = {number % SLOTS for number in numbers} if many else numbers
    unsorted = select(func.unnest(postgresql.array(sorted(wanted), type_=Integer)).label("number")).subquery()
    slot = unsorted.c.number.op("&")(SLOTS - 1)
    # Every transaction takes its locks by group, then by key: the subquery is sorted before the outer SELECT takes them
    rows = select(unsorted.c.number, slot.label("slot")).order_by(slot, unsorted.c.number).subquery()
    if many:
        return select(func.pg_advisory_xact_lock(slots, rows.c.slot))
    return select(_locked_key(rows.c.number, slots, _space(target, KEY_SPACE)))


def _mysql_locks(table: Table, numbers: set[int]) -> list[Select[Any]]:
    """Return the statements that take the locks with these numbers, which are rows of `table`."""
    # Rows, because MySQL's named locks do not end with a transaction
    slots = sorted({number % KEY_LOCKS for number in numbers})
    # One statement for all rows would lock them in the order of its plan, so that two transactions could wait for each
    # other
    return [select(table.c.slot).where(table.c.slot == slot).with_for_update() for slot in slots]


def check_locked(target: Target, rows: int) -> None:
    """Raise ConfigurationError if a statement that should lock a key has found no row.  rows: how many it found."""
    if not rows:
        raise ConfigurationError(
            f"table {target.tables.key_lock.name} lacks rows, so nothing would keep the order of a key; let "
            "outbox.create_tables(engine) add them"
        )
