"""The transaction driver for native connections of asyncpg and psycopg."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import lru_cache, partial
from hashlib import sha256
from typing import Any, cast

from sqlalchemy import Table
from sqlalchemy.dialects import postgresql
from sqlalchemy.exc import TimeoutError as PoolTimeout

from reliamq.database import now_seconds
from reliamq.database.faults import RETRIABLE_STATES
from reliamq.database.fence.loan import ENDED_EARLY, LIFT_FENCE, SET_FENCE, Loan, loan_of
from reliamq.database.native import NativeSource, NativeTransaction
from reliamq.database.native.sql import literal, quoted
from reliamq.database.native.transaction import Preparable
from reliamq.database.safeguards.replication import SHOW_WARNINGS, UnreplicatedCommit
from reliamq.database.safeguards.stale_plans import is_stale_plan
from reliamq.handlers import DeadLetter
from reliamq.handlers.fingerprints import fingerprint_in
from reliamq.idempotency.drivers import ID_DISAPPEARED, POOL_EXHAUSTED
from reliamq.idempotency.late_threads import OUTAGE_PAUSE
from reliamq.idempotency.lock_timeouts import postgresql_lock_timeouts
from reliamq.idempotency.lock_waits import LockTimeouts, LockWaits
from reliamq.idempotency.renewals import MIN_AGE_SECONDS, RENEWAL_TYPE
from reliamq.idempotency.tables import key_of, processed
from reliamq.outages import may_be_outage
from reliamq.spi import EffectBusy, ProcessedId, TransactionRequired
from reliamq.telemetry.errors import mark_safe

__all__ = ["NativeDriver", "NativeInboxTransaction", "is_native_batch"]

UNIQUE_VIOLATION = "23505"  # PostgreSQL, appendix A
KEY_COLUMNS = processed.primary_key.columns.keys()  # in the order of `key_of`
NOW = str(now_seconds().compile(dialect=postgresql.dialect()))  # type: ignore[no-untyped-call]  # not annotated there


class TransactionEnded(DeadLetter, TransactionRequired):
    """A handler has ended its transaction. A retry could repeat a part of the effect, or be skipped as a duplicate."""

    def __init__(self, reason: str = ENDED_EARLY) -> None:
        super().__init__(reason)
        mark_safe(self)


class NativeDriver:
    """Runs each transaction on a connection from a pool. `TransactionDriver` describes `open` and `is_conflict`.

    Statements have literals instead of parameters, because only then can several of them share a round trip.

    Args:
        source: The pool, and the tenant's schema.
        table: The table of processed ids.
        waits: Provides the lock timeouts.
        keep: For how many seconds processed ids are kept.
        idle: The `idle_in_transaction_session_timeout` of each transaction, or None.
    """

    def __init__(self, source: NativeSource, table: Table, waits: LockWaits, *, keep: float, idle: str | None) -> None:
        self._source = source
        self._waits = waits
        self._table = ".".join(quoted(name) for name in (table.schema or source.schema, table.name) if name)
        self._expires_at = f"{NOW} + {keep!r}"
        self._ended_early: set[ProcessedId] = set()  # until an attempt at that message alone has reported it
        self.settings = [] if idle is None else [f"SET LOCAL idle_in_transaction_session_timeout = {literal(idle)}"]

    @asynccontextmanager
    async def open(self, identity: ProcessedId) -> AsyncIterator[NativeInboxTransaction]:
        if self._ended_early and identity in self._ended_early:
            self._ended_early.discard(identity)
            raise TransactionEnded

        transaction = NativeTransaction(self._source)
        attempt = NativeInboxTransaction(self, transaction, identity)
        try:
            async with transaction:
                yield attempt
        except BaseException as error:
            if not transaction.has_ended_early:
                raise

            is_cancelled = not isinstance(error, Exception)
            if is_cancelled or attempt.other_ids:  # after a timeout or a failed batch, each message runs again
                self._ended_early.update([identity, *attempt.other_ids])
            if is_cancelled:
                raise
            raise TransactionEnded from error

    def is_conflict(self, error: Exception) -> bool:
        return _state_of(error) in RETRIABLE_STATES or is_stale_plan(error)

    def insert(self, identities: Sequence[ProcessedId], *, has_fingerprints: bool) -> str:
        """Return the statement that inserts processed ids."""
        rows = [_literals(identity, has_fingerprints) for identity in identities]
        return _insert(self._table, rows, has_fingerprints, self._expires_at, self._waits.timeouts())

    def insert_first(self, identity: ProcessedId, *, has_fingerprint: bool) -> str | Preparable:
        """Return the statement that inserts the processed id with which a transaction begins."""
        unprepared = partial(self.insert, [identity], has_fingerprints=has_fingerprint)
        if self._source.schema is not None:  # each connection would collect a statement for each tenant
            return unprepared()

        name, definition = _definition(self._table, has_fingerprint, self._expires_at, self._waits.timeouts())
        return Preparable(name, definition, _literals(identity, has_fingerprint), unprepared)

    def touch(self, identity: ProcessedId) -> str:
        """Return a statement that rewrites a processed id, so that its commit waits for a standby."""
        change = f"expires_at = expires_at + 0.001 + {SHOW_WARNINGS.name}"
        return f"UPDATE {self._table} SET {change} WHERE {_has_key(identity)}"  # noqa: S608  # quoted

    def renew(self, identity: ProcessedId) -> str:
        """Return the statement of `reliamq.idempotency.renewals.renew_id`."""
        key = ", ".join(KEY_COLUMNS)
        return (
            f"INSERT INTO {self._table} ({key}, expires_at) "  # noqa: S608  # quoted
            f"SELECT topic, group_name, {literal(RENEWAL_TYPE)}, message_id, {self._expires_at} FROM {self._table} "
            f"WHERE {_has_key(identity)} AND expires_at < {self._expires_at} - {MIN_AGE_SECONDS} "
            f"ON CONFLICT ({key}) DO UPDATE SET expires_at = excluded.expires_at"
        )

    def select_other_fingerprint(self, identity: ProcessedId) -> str:
        """Return a query that finds a processed id if it is stored with another fingerprint."""
        differs = f"fingerprint <> {fingerprint_in(identity):d}"
        return f"SELECT 1 FROM {self._table} WHERE {_has_key(identity)} AND {differs}"  # noqa: S608  # quoted


class NativeInboxTransaction:
    """The steps of a `Transaction`, which states their contract. For a plain `def` handler, the coroutines block."""

    def __init__(self, driver: NativeDriver, transaction: NativeTransaction, identity: ProcessedId) -> None:
        self._driver = driver
        self._transaction = transaction
        self._identity = identity
        self._has_fingerprints = fingerprint_in(identity) is not None
        self.other_ids: list[ProcessedId] = []  # of a batch

    def lend(self) -> Any:
        """Return what the handler receives. This is called once, after `begin`."""
        connection = self._transaction.lend()
        cast("Loan", loan_of(connection)).owner = self
        return connection

    async def begin(self) -> bool:
        return await self._insert_id(SET_FENCE)

    async def add_to_batch(self, identities: Sequence[ProcessedId]) -> None:
        if identities:
            self.other_ids += identities
            await self._transaction.execute(self._driver.insert(identities, has_fingerprints=self._has_fingerprints))

    async def commit(self) -> None:
        try:
            await self._transaction.commit(LIFT_FENCE)
        except UnreplicatedCommit as error:
            raise EffectBusy(OUTAGE_PAUSE, str(error)) from error

    def is_commit_unknown(self, error: Exception) -> bool:
        # One id proves nothing about a batch, because another worker may have applied just that message
        return self._transaction.is_commit_unknown and not self.other_ids

    async def find_commit(self) -> bool:
        # This insert waits while the database is still busy with the commit, and is never committed itself
        await self._transaction.release()
        return not await self._insert_id()

    async def confirm_replication(self) -> None:
        transaction = self._transaction
        try:
            await transaction.release()
            await transaction.begin()
            if await transaction.execute(self._driver.touch(self._identity)) == "UPDATE 0":
                raise EffectBusy(OUTAGE_PAUSE, ID_DISAPPEARED)
            await transaction.commit(self._driver.renew(self._identity))
        except Exception as error:
            if isinstance(error, EffectBusy) or not may_be_outage(error):
                raise
            reason = f"cannot confirm that the processed id is replicated: {_summarize(error)}"
            raise EffectBusy(OUTAGE_PAUSE, reason) from error

    async def is_id_reused(self) -> bool:
        try:
            return await self._transaction.execute(self._driver.select_other_fingerprint(self._identity)) == "SELECT 1"
        except Exception as error:  # driver errors have no common base class
            reason = f"cannot read the processed id of a duplicate: {_summarize(error)}"
            raise EffectBusy(OUTAGE_PAUSE, reason) from error

    async def _insert_id(self, *then: str) -> bool:
        """Begin a transaction with the processed id and more statements. Return False if the id exists."""
        driver = self._driver
        insert = driver.insert_first(self._identity, has_fingerprint=self._has_fingerprints)

        try:
            await self._transaction.begin(*driver.settings, insert, *then)
        except PoolTimeout as error:
            raise EffectBusy(OUTAGE_PAUSE, POOL_EXHAUSTED) from error
        except Exception as error:  # driver errors have no common base class
            if _state_of(error) == UNIQUE_VIOLATION:  # no statement of the user's has run
                return False
            if not may_be_outage(error):
                raise
            # EffectBusy uses up no attempt. Otherwise a ten-minute outage would dead-letter every message.
            raise EffectBusy(OUTAGE_PAUSE, f"the database takes no processed ids: {_summarize(error)}") from error
        return True


def is_native_batch(resource: object) -> bool:
    """Return whether a handler has received a native connection whose transaction covers several messages."""
    loan = loan_of(resource)
    return loan is not None and bool(loan.owner.other_ids)


def _literals(identity: ProcessedId, has_fingerprint: bool) -> str:
    key = ", ".join(map(literal, key_of(identity).values()))
    return f"{key}, {fingerprint_in(identity):d}" if has_fingerprint else key


def _insert(table: str, rows: Sequence[str], has_fingerprints: bool, expires_at: str, timeouts: LockTimeouts) -> str:
    """Return an INSERT of rows from `_literals`, which also applies the lock timeouts."""
    limit_wait, after_wait = postgresql_lock_timeouts(timeouts)
    values = [f"{row}, {expires_at}" for row in rows]
    values[0] += f" + {SHOW_WARNINGS.name} + {limit_wait}"

    columns = ", ".join([*KEY_COLUMNS, *["fingerprint"] * has_fingerprints, "expires_at"])
    return f"INSERT INTO {table} ({columns}) VALUES ({'), ('.join(values)}) RETURNING {after_wait}"  # noqa: S608  # quoted


@lru_cache(maxsize=64)
def _definition(table: str, has_fingerprint: bool, expires_at: str, timeouts: LockTimeouts) -> tuple[str, str]:
    """Return the name and the definition of a prepared statement that takes one row from `_literals`."""
    types = ["text"] * len(KEY_COLUMNS) + ["integer"] * has_fingerprint
    row = ", ".join(f"${number + 1}" for number in range(len(types)))
    definition = f"({', '.join(types)}) AS {_insert(table, [row], has_fingerprint, expires_at, timeouts)}"
    return f"reliamq_{sha256(definition.encode()).hexdigest()[:24]}", definition


def _has_key(identity: ProcessedId) -> str:
    return " AND ".join(f"{column} = {literal(value)}" for column, value in key_of(identity).items())


def _state_of(error: Exception) -> str:
    return str(getattr(error, "sqlstate", None) or "")


def _summarize(error: Exception) -> str:
    return str(error).partition("\n")[0] or type(error).__name__
