"""Keeps the messages of a key in commit order: a transaction that adds a message locks the key until it ends.

PostgreSQL and MySQL assign a row's position at INSERT, but make the row visible at COMMIT. Without the lock, two
transactions with the same key could commit in the opposite order, and a relay would send the later message first (O3).
SQLite has only one writer at a time and needs no lock.

Locks that are requested together are taken in a fixed order. `reliamq.outbox.deferral` requests all locks of a
transaction together, after its other statements, so that they cannot deadlock.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence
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

__all__ = ["check_locked", "key_locks", "lock_free_keys", "lock_number", "locked_position", "sorted_locks"]

KEY_SPACE = 0x524C4D51  # "RLMQ", which separates these advisory locks from the application's
SLOT_SPACE = 0x524C4D52
SLOTS = 256
"""The number of key groups on PostgreSQL."""
ESCALATION_THRESHOLD = 1_000
"""A flush with more keys than this locks whole key groups instead of individual keys.

PostgreSQL's lock table holds 6,400 locks across all transactions, unless `max_locks_per_transaction` was raised. A
transaction that exceeds the threshold over several statements also escalates, wherever it can do so without waiting.
"""
KEY_COUNT = "reliamq.locked_keys"
"""The transaction-local PostgreSQL setting that counts the key locks a transaction has requested."""


def lock_number(topic: str, key: bytes) -> int:
    """Return the lock number for a key of a topic."""
    return zlib.crc32(topic.encode() + b"\0" + key) - 2**31  # signed 32 bits; keys that collide share a lock


def key_locks(target: Target, numbers: Iterable[int], dialect: Dialect) -> Sequence[Select[Any]]:
    """Return the statements that lock the keys with these lock numbers until the transaction ends."""
    chosen = set(numbers)
    if chosen and dialect.name == "postgresql":
        return [_postgresql_locks(target, chosen)]
    if dialect.name in MYSQL:
        return _mysql_locks(target.tables.key_lock, chosen)
    return []


def sorted_locks(
    keys: Iterable[tuple[Target, str, bytes | None]], dialect: Dialect
) -> Iterator[tuple[Target, Select[Any]]]:
    """Yield the statements that lock these keys, each with its outbox and topic, in the same order in every process."""
    numbers: dict[Target, set[int]] = {}
    for target, topic, key in keys:
        if key is not None:
            numbers.setdefault(target, set()).add(lock_number(topic, key))

    for target in sorted(numbers, key=lambda target: target.tables.message.fullname):
        for lock in key_locks(target, numbers[target], dialect):
            yield target, lock


async def lock_free_keys(connection: AsyncConnection, target: Target, numbers: set[int]) -> set[int]:
    """Take the locks of `key_locks` that are free, without waiting, and return their numbers."""
    if numbers and connection.dialect.name == "postgresql":
        wanted = bindparam("numbers", sorted(numbers), postgresql.ARRAY(Integer))
        number = func.unnest(wanted).table_valued("number").render_derived().c.number
        on_group = func.pg_try_advisory_xact_lock_shared(_space(target, SLOT_SPACE), number.op("&")(SLOTS - 1))
        on_key = func.pg_try_advisory_xact_lock(_space(target, KEY_SPACE), number)
        return set(await connection.scalars(select(number).where(on_group, on_key)))
    if numbers and connection.dialect.name in MYSQL:
        table = target.tables.key_lock
        rows = select(table.c.slot).where(table.c.slot.in_({number % KEY_LOCKS for number in numbers}))
        slots = set(await connection.scalars(by_position(rows, table).with_for_update(skip_locked=True)))
        return {number for number in numbers if number % KEY_LOCKS in slots}
    return numbers


class locked_position(FunctionElement[int]):  # noqa: N801  # reads as an SQL function in statements
    """A PostgreSQL expression that locks a key, and then returns the position for a new row."""

    name = "locked_position"
    inherit_cache = True
    type = BigInteger()

    def __init__(self, target: Target, number: BindParameter[int]) -> None:
        super().__init__(number, name_of(target.tables.message), _space(target, SLOT_SPACE), _space(target, KEY_SPACE))


@compiles(locked_position, "postgresql")
def _postgresql_locked_position(element: locked_position, compiler: SQLCompiler, **options: Any) -> str:
    number, table, slot_space, key_space = [compiler.process(clause, **options) for clause in element.clauses]
    locked = _key_lock_sql(f"CAST({number} AS integer)", slot_space, key_space)
    return f"CASE WHEN {locked} THEN nextval(pg_get_serial_sequence({table}, 'position')) END"


class _locked_key(FunctionElement[bool]):  # noqa: N801  # reads as an SQL function in statements
    """A PostgreSQL expression that locks a key. It takes the arguments of `_key_lock_sql`."""

    name = "locked_key"
    inherit_cache = True
    type = Boolean()


@compiles(_locked_key, "postgresql")
def _postgresql_locked_key(element: _locked_key, compiler: SQLCompiler, **options: Any) -> str:
    return _key_lock_sql(*[compiler.process(clause, **options) for clause in element.clauses])


def _key_lock_sql(key: str, slot_space: str, key_space: str) -> str:
    """Return SQL that locks a key, or its whole group after `ESCALATION_THRESHOLD` keys, and evaluates to true.

    Lock escalation never waits, because a writer that holds the group's shared lock may be waiting for one of this
    transaction's keys. The extra lock with the number `SLOTS` lets only one transaction escalate at a time, so that
    two cannot each take a group that the other needs.
    """
    slot = f"{key} & {SLOTS - 1}"
    before = f"coalesce(nullif(current_setting('{KEY_COUNT}', true), ''), '0')::integer"
    count = f"set_config('{KEY_COUNT}', ({before} + 1)::text, true)::integer"

    # CASE is the only construct that PostgreSQL evaluates in a guaranteed order (manual, 4.2.14)
    escalated = (
        f"CASE WHEN {count} <= {ESCALATION_THRESHOLD} THEN false "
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
    # The table's OID is the same whether a session finds the table through its search_path or by its qualified name
    return fixed.op("#")(cast(cast(name_of(target.tables.message), postgresql.REGCLASS), Integer))


def _postgresql_locks(target: Target, numbers: set[int]) -> Select[Any]:
    slots = _space(target, SLOT_SPACE)
    escalates = len(numbers) > ESCALATION_THRESHOLD
    wanted = {number % SLOTS for number in numbers} if escalates else numbers
    unsorted = select(func.unnest(postgresql.array(sorted(wanted), type_=Integer)).label("number")).subquery()
    slot = unsorted.c.number.op("&")(SLOTS - 1)
    # Every transaction takes its locks by group, then by key: the subquery is sorted before the outer SELECT takes them
    rows = select(unsorted.c.number, slot.label("slot")).order_by(slot, unsorted.c.number).subquery()
    if escalates:
        return select(func.pg_advisory_xact_lock(slots, rows.c.slot))
    return select(_locked_key(rows.c.number, slots, _space(target, KEY_SPACE)))


def _mysql_locks(table: Table, numbers: set[int]) -> list[Select[Any]]:
    """Return the statements that take the locks with these numbers, which are rows of `table`."""
    # Row locks, because MySQL's named locks are not released with the transaction
    slots = sorted({number % KEY_LOCKS for number in numbers})
    # A single statement would lock the rows in the order of its query plan, so two transactions could deadlock
    return [select(table.c.slot).where(table.c.slot == slot).with_for_update() for slot in slots]


def check_locked(target: Target, rows: int) -> None:
    """Raise ConfigurationError if a locking statement returned no rows. `rows` is the number that it returned."""
    if not rows:
        raise ConfigurationError(
            f"table {target.tables.key_lock.name} lacks rows, so the order within a key cannot be guaranteed; run "
            "outbox.create_tables(engine) to add them"
        )
