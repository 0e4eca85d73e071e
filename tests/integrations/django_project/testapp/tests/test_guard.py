"""`effects="transaction"`: the effect and the processed id commit together, or neither does (I1, I2)."""

import random
import sqlite3
import threading
from collections.abc import AsyncIterator, Callable, Generator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from unittest import mock

import anyio
import anyio.to_thread
import pytest
from django.db import Error, IntegrityError, OperationalError, connections, transaction
from django.db.backends.signals import connection_created
from sqlalchemy import delete, insert, select, update
from testapp.handlers import Query, queries
from testapp.models import Note
from testapp.tests.case import TABLES, Case, database_with, notes, sql

from reliamq import DeadLetter
from reliamq.database import open_engine, open_sync_engine
from reliamq.django import app, outbox
from reliamq.django.connections import with_fresh_connections
from reliamq.django.guard import AtomicGuard, open_guard
from reliamq.idempotency import TransactionGuard
from reliamq.idempotency.tables import key_of
from reliamq.spi import ConfigurationError, EffectBusy, HandlerSignatureError, ProcessedId, TransactionRequired
from tests.support.early_commits import EARLY_COMMITS
from tests.support.jobs import run_job
from tests.support.local_app import working
from tests.support.timeouts import TIMEOUT_SECONDS

ID = ProcessedId("orders", "accounting", "OrderPlaced", "100% ü")
MINUTE = timedelta(minutes=1)


@asynccontextmanager
async def guard() -> AsyncIterator[AtomicGuard]:
    async with open_engine(app.settings.database) as engine:
        yield AtomicGuard(engine, app.alias, app.settings, MINUTE)


async def open_as_worker() -> None:
    async with open_guard(app.settings, app.alias, MINUTE):
        pass


async def clean_inbox() -> None:
    async with working(app):
        await run_job(app, "inbox-cleaning")


def apply(then: Callable[[], object] = lambda: None) -> bool:
    """Handle the message with a handler that writes a note, and then does something more."""

    def handler(_: None) -> None:
        Note.objects.create(text="effect")
        then()

    async def run() -> bool:
        async with guard() as inbox:
            return await inbox.apply_in_thread(ID, handler)

    return anyio.run(run)


def execute(statement: str) -> None:
    with connections[app.alias].cursor() as cursor:
        cursor.execute(statement)


def fail() -> None:
    raise LookupError


def write_twice() -> None:
    Note.objects.create(pk=Note.objects.get().pk)


def suspended_in_atomic() -> Generator[None]:
    """Return a generator that has entered `atomic()`, and leaves it when it is resumed or collected."""

    def rows() -> Generator[None]:
        with transaction.atomic(using=app.alias):
            yield

    next(generator := rows())
    return generator


def apply_after_a_leak(then: Callable[[Generator[None]], object]) -> bool:
    """Handle the message after a handler failed with an `atomic()` open. `then` gets the leaked generator."""
    leaked = []

    def handler(_: None) -> None:
        Note.objects.create(text="effect")
        then(leaked[0])
        Note.objects.create(text="more")

    async def run() -> bool:
        async with guard() as inbox:
            with pytest.raises(LookupError):
                await inbox.apply_in_thread(ID, lambda _: (leaked.append(suspended_in_atomic()), fail()))
            try:
                return await inbox.apply_in_thread(ID, handler)
            finally:
                await anyio.to_thread.run_sync(leaked[0].close)

    return anyio.run(run)


class GuardTests(Case):
    def assert_nothing_happened(self) -> None:
        assert (notes(), sql(select(TABLES["processed"])), sql(select(TABLES["outbox"]))) == ([], [], [])

    def test_a_duplicate_delivery_has_no_effect(self) -> None:
        assert (apply(), apply(), notes()) == (True, False, ["effect"])

    def test_a_processed_id_that_the_update_missed_does_not_count_as_replicated(self) -> None:
        """A failover removes the id before the update, and another worker commits it again just afterwards."""

        def miss_the_row(run_statement, statement, *arguments):
            if not statement.startswith("UPDATE"):
                return run_statement(statement, *arguments)

            sql(delete(TABLES["processed"]))
            result = run_statement(statement, *arguments)
            sql(insert(TABLES["processed"]).values(**key_of(ID), expires_at=0))
            return result

        def intercept(connection, **_) -> None:
            connection.execute_wrappers.append(miss_the_row)

        def deliver_again(atomic_guard: AtomicGuard) -> bool:
            connection_created.connect(intercept)
            try:
                return atomic_guard.transact(ID, lambda _: None)
            finally:
                connection_created.disconnect(intercept)

        async def run() -> bool:
            async with guard() as atomic_guard:
                return await anyio.to_thread.run_sync(deliver_again, atomic_guard)

        assert apply()

        if connections[app.alias].vendor == "sqlite":  # it has no standby, and the update blocks all other writers
            assert not apply()
        else:
            with pytest.raises(EffectBusy, match="the processed id has disappeared"):
                anyio.run(run)

    def test_the_guard_of_sqlalchemy_finds_the_processed_id(self) -> None:
        async def with_a_session() -> bool:
            with open_sync_engine(app.settings.database) as engine:
                other = TransactionGuard(None, engine, tables=app.settings.tables)
                return await other.apply_in_thread(ID, lambda _: None)

        assert (apply(), anyio.run(with_a_session)) == (True, False)

    def test_a_failure_undoes_the_effect_the_processed_id_and_the_next_message(self) -> None:
        with pytest.raises(LookupError):
            apply(lambda: (outbox.add(queries, Query()), fail()))

        self.assert_nothing_happened()
        assert apply()

    def test_only_one_of_two_concurrent_workers_applies_the_message(self) -> None:
        outcomes = []

        def handler(_: None) -> None:
            Note.objects.create(text="effect")
            threading.Event().wait(0.2)

        async def worker() -> None:
            async with guard() as inbox:
                outcomes.append(await inbox.apply_in_thread(ID, handler))

        async def both() -> None:
            async with anyio.create_task_group() as workers:
                workers.start_soon(worker)
                workers.start_soon(worker)

        anyio.run(both)

        assert (sorted(outcomes), notes()) == ([False, True], ["effect"])

    def test_a_handler_that_swallows_an_error_of_the_orm_fails(self) -> None:
        def swallow() -> None:
            with suppress(IntegrityError):
                write_twice()

        with pytest.raises(TransactionRequired, match="cannot commit"):
            apply(swallow)
        self.assert_nothing_happened()

    def test_after_a_swallowed_error_of_a_cursor_the_attempt_succeeds_only_if_it_commits(self) -> None:
        def swallow() -> None:
            with suppress(Error):
                execute("SELECT nothing FROM nowhere")

        if connections[app.alias].vendor != "postgresql":  # only there the error ends the transaction
            assert (apply(swallow), notes()) == (True, ["effect"])
            return
        with pytest.raises(TransactionRequired, match="cannot commit"):
            apply(swallow)
        self.assert_nothing_happened()

    def test_a_nested_atomic_may_fail(self) -> None:
        def fail_in_savepoint() -> None:
            with suppress(IntegrityError), transaction.atomic(using=app.alias):
                write_twice()

        assert (apply(fail_in_savepoint), notes()) == (True, ["effect"])

    def test_a_handler_cannot_end_its_transaction(self) -> None:
        for end in (
            lambda: transaction.set_rollback(True, using=app.alias),
            lambda: connections[app.alias].close(),
            lambda: connections[app.alias].connection.rollback(),
            lambda: execute("commit;"),
            lambda: execute("ROLLBACK"),
            lambda: execute("/* a tag */ COMMIT"),
            lambda: execute(b"COMMIT"),
            *[partial(execute, statement) for statement in EARLY_COMMITS[connections[app.alias].vendor]],
        ):
            with pytest.raises(TransactionRequired):
                apply(end)
            self.assert_nothing_happened()

    def test_the_driver_connection_cannot_commit(self) -> None:
        with pytest.raises((TransactionRequired, sqlite3.DatabaseError)):
            apply(lambda: connections[app.alias].connection.commit())
        self.assert_nothing_happened()

    def test_a_failure_after_a_commit_on_the_driver_cursor_is_a_dead_letter(self) -> None:
        is_prevented = connections[app.alias].vendor == "sqlite"
        with pytest.raises(sqlite3.DatabaseError if is_prevented else DeadLetter):
            apply(lambda: (connections[app.alias].connection.cursor().execute("COMMIT"), write_twice()))

    def test_an_id_that_a_frozen_worker_has_locked_costs_no_attempt(self) -> None:
        if connections[app.alias].vendor != "sqlite":  # it has one lock for the whole file
            with open_sync_engine(app.settings.database) as engine, engine.connect() as frozen:
                frozen.execute(insert(TABLES["processed"]).values(**key_of(ID), expires_at=0))
                with self.assertLogs("reliamq.idempotency") as log, pytest.raises(EffectBusy, match="holds a lock"):
                    apply()
            assert "no progress for" in log.output[0]

        assert apply()

    def test_a_script_of_sqlite_cannot_commit(self) -> None:
        if connections[app.alias].vendor == "sqlite":
            with pytest.raises(sqlite3.DatabaseError, match="not authorized"):
                apply(lambda: connections[app.alias].cursor().executescript("SELECT 1"))
            self.assert_nothing_happened()

    def test_an_atomic_that_was_left_open_does_not_fail_the_next_message(self) -> None:
        assert (apply_after_a_leak(lambda _: None), notes()) == (True, ["effect", "more"])

    def test_an_atomic_that_ends_during_a_later_message_commits_nothing(self) -> None:
        in_a_savepoint = transaction.atomic(using=app.alias)
        for end in (lambda leaked: leaked.close(), list, in_a_savepoint(lambda leaked: leaked.close())):
            with pytest.raises(TransactionRequired):
                apply_after_a_leak(end)
            self.assert_nothing_happened()

    def test_a_handler_with_other_effects_fails_if_it_leaves_an_atomic_open(self) -> None:
        leaked = []
        handler = with_fresh_connections(lambda: (leaked.append(suspended_in_atomic()), Note.objects.create()))

        with pytest.raises(TransactionRequired, match="left"):
            handler()
        leaked[0].close()

        assert notes() == []

    def test_a_violation_of_a_user_constraint_is_not_treated_as_a_duplicate(self) -> None:
        for violation in (write_twice, lambda: Note.objects.create(about_id=-1)):  # the second is found at the commit
            with pytest.raises(IntegrityError):
                apply(violation)
            self.assert_nothing_happened()

    def test_a_callback_that_fails_after_the_commit_is_logged_and_the_message_is_done(self) -> None:
        with self.assertLogs("reliamq.django", "ERROR") as log:
            assert apply(lambda: transaction.on_commit(fail, using=app.alias))

        assert (notes(), apply(), log.records[0].exc_info[0]) == (["effect"], False, LookupError)

    def test_after_a_conflict_the_handler_runs_again_at_once(self) -> None:
        deadlock = sqlite3.DatabaseError("deadlock")
        deadlock.sqlstate = "40P01"
        driver = mock.Mock(side_effect=[deadlock, deadlock, None])

        def statement() -> None:
            try:
                driver()
            except sqlite3.Error as error:
                raise OperationalError from error

        assert (apply(statement), driver.call_count, notes()) == (True, 3, ["effect"])

    def test_an_unavailable_database_costs_no_attempt(self) -> None:
        async def run() -> None:
            async with guard() as inbox:
                with database_with(HOST="/nowhere", NAME="/nowhere/db"), pytest.raises(EffectBusy):
                    await inbox.apply_in_thread(ID, lambda _: fail())
                assert await inbox.apply_in_thread(ID, lambda _: None)

        anyio.run(run)

    def test_a_broken_persistent_connection_costs_no_attempt_and_is_replaced(self) -> None:
        def break_afterwards(_: None) -> None:
            transaction.on_commit(connections[app.alias].connection.close, using=app.alias)

        async def run() -> None:
            async with guard() as inbox:
                await inbox.apply_in_thread(replace(ID, message_id="earlier"), break_afterwards)
                with pytest.raises(EffectBusy):
                    await inbox.apply_in_thread(ID, lambda _: fail())
                assert await inbox.apply_in_thread(ID, lambda _: None)

        with database_with(CONN_MAX_AGE=None):
            anyio.run(run)

    def test_a_handler_that_reads_and_then_writes_is_not_overtaken_by_another_writer(self) -> None:
        other = threading.Thread(target=sql, args=[update(TABLES["outbox_lease"]).values(until=random.random())])

        def handler(_: None) -> None:
            notes()
            other.start()  # a second run of the handler would fail here
            other.join(0.2)
            Note.objects.create(text="effect")

        async def run() -> bool:
            async with guard() as inbox:
                return await inbox.apply_in_thread(ID, handler)

        with database_with(OPTIONS={}):  # SQLite's transactions then begin without its write lock
            assert anyio.run(run)
        other.join()

    def test_a_commit_in_doubt_is_resolved_by_reading_the_inbox(self) -> None:
        def break_after(end: str) -> None:
            connection = connections[app.alias]

            def commit() -> None:
                del connection._commit
                getattr(connection.connection, end)()
                raise OperationalError("the connection is lost")

            connection._commit = commit

        with pytest.raises(OperationalError):
            apply(lambda: break_after("rollback"))
        self.assert_nothing_happened()
        assert (apply(lambda: break_after("commit")), notes()) == (True, ["effect"])

    def test_the_next_attempt_waits_for_a_thread_that_outlived_its_time_limit(self) -> None:
        started = threading.Event()
        may_end = threading.Event()

        def late(_: None) -> None:
            started.set()
            may_end.wait(TIMEOUT_SECONDS)
            Note.objects.create(text="late")

        async def run() -> bool:
            async with guard() as inbox:
                async with anyio.create_task_group() as first:
                    first.start_soon(inbox.apply_in_thread, ID, late)
                    await anyio.to_thread.run_sync(started.wait)
                    first.cancel_scope.cancel()
                with (
                    pytest.raises(TimeoutError, match="still runs"),
                    mock.patch.object(inbox._late, "_wait_seconds", 0),
                ):
                    await inbox.apply_in_thread(ID, late)
                may_end.set()
                with mock.patch.object(inbox._late, "_wait_seconds", 60):
                    return await inbox.apply_in_thread(ID, late)

        assert (anyio.run(run), notes()) == (False, ["late"])

    def test_old_processed_ids_are_removed(self) -> None:
        month = 30 * 86400
        old = [{**key_of(ID), "message_id": str(end), "expires_at": end} for end in (1, month)]
        sql(insert(TABLES["processed"]).values(old))

        anyio.run(clean_inbox)

        assert [row.expires_at for row in sql(select(TABLES["processed"]))] == [month]

    def test_an_async_handler_is_refused_with_the_reason(self) -> None:
        async def handler(_: Query) -> None: ...

        with pytest.raises(HandlerSignatureError, match=r"atomic\(\) does not work in async code"):
            app.handler(queries, group="other", effects="transaction")(handler)

    def test_a_database_without_autocommit_is_refused(self) -> None:
        with database_with(AUTOCOMMIT=False), pytest.raises(ConfigurationError, match="AUTOCOMMIT"):
            anyio.run(open_as_worker)
