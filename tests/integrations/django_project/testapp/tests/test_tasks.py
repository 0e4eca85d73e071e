"""Django's tasks: `enqueue` is a row of the outbox, and the worker runs the task."""

import sys
from contextlib import suppress
from datetime import timedelta
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.db import connections, transaction
from django.tasks import default_task_backend, task
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone
from sqlalchemy import select
from testapp.tasks import echo, fail_at_first, fail_permanently, write_note
from testapp.tests.case import TABLES, Case, database_with, dead_letters, notes, sql, work_until

from reliamq import ConfigurationError, Delivery, InvalidMessage
from reliamq.django import app, outbox
from reliamq.django.task_backend import OutboxBackend, TaskCall
from reliamq.spi import TransactionRequired


@task
def unknown_to_workers() -> None: ...


async def asynchronous() -> None: ...


class TaskTests(Case):
    def test_a_task_runs_if_its_transaction_commits(self) -> None:
        with suppress(LookupError), transaction.atomic(using=app.alias):
            write_note.enqueue("never")
            raise LookupError
        with transaction.atomic(using=app.alias):
            result = write_note.enqueue("a", times=2)

        assert [(row.topic, row.message_id) for row in sql(select(TABLES["outbox"]))] == [("tasks.default", result.id)]
        work_until(notes)
        assert notes() == ["aa"]

    def test_outside_of_a_transaction_a_task_is_committed_at_once(self) -> None:
        write_note.enqueue("plain")
        async_to_sync(write_note.aenqueue)("async")

        assert len(sql(select(TABLES["outbox"]))) == 2

    def test_a_task_is_refused_if_only_another_database_has_a_transaction(self) -> None:
        other = mock.Mock(alias="other", in_atomic_block=True)
        with mock.patch.object(connections, "all", return_value=[other, connections[app.alias]]):
            with pytest.raises(TransactionRequired, match="'other'"):
                write_note.enqueue("never")
            with transaction.atomic(using=app.alias):
                write_note.enqueue("in both")

        assert len(sql(select(TABLES["outbox"]))) == 1

    def test_a_failed_attempt_is_rolled_back_and_each_attempt_sends_signals(self) -> None:
        seen = []

        def record(task_result, **_) -> None:
            seen.append(task_result.status)

        for signal in (task_enqueued, task_started, task_finished):
            signal.connect(record)
        result = fail_at_first.enqueue()

        with self.assertLogs("django.tasks", "ERROR"):
            work_until(lambda: "SUCCESSFUL" in seen)

        assert notes() == [f"attempt 2 of {result.id}"]
        assert seen == ["READY", "RUNNING", "FAILED", "RUNNING", "SUCCESSFUL"]

    def test_a_permanently_failed_task_is_dead_lettered(self) -> None:
        result = fail_permanently.enqueue()

        with self.assertLogs("django.tasks", "ERROR"):
            work_until(dead_letters)

        assert [(record.message.id, record.reason) for record in dead_letters()] == [(result.id, "DeadLetter: never")]

    def test_a_message_runs_nothing_but_a_task_and_imports_nothing(self) -> None:
        names = ["testapp.tasks.no_task", "testapp.tasks.write_note.func", "os.getpid", "this.s", ""]
        with transaction.atomic(using=app.alias):
            for name in names:
                outbox.add(app.topics["tasks.default"], TaskCall(task=name, args=[], keywords={}))

        with self.assertLogs("reliamq.consuming") as log:
            work_until(lambda: any("has no task" in line for line in log.output))
        for name in names:
            with pytest.raises(LookupError, match="has no task"):
                default_task_backend.run(TaskCall(task=name, args=[], keywords={}), None)

        assert (notes(), "this" in sys.modules) == ([], False)

    def test_unsupported_options_are_refused_immediately(self) -> None:
        for error, call in (
            (InvalidTask, lambda: write_note.using(priority=1)),
            (InvalidTask, lambda: write_note.using(run_after=timezone.now() + timedelta(hours=1))),
            (InvalidTask, lambda: task(asynchronous)),
            (InvalidTask, unknown_to_workers.enqueue),
            (NotImplementedError, lambda: write_note.get_result("any")),
            (TypeError, lambda: write_note.enqueue(object())),
            (InvalidMessage, lambda: write_note.enqueue(float("nan"))),
            (ConfigurationError, lambda: OutboxBackend("other", {})),
        ):
            with self.subTest(error), pytest.raises(error):
                call()

        assert sql(select(TABLES["outbox"])) == []

    def test_an_argument_with_keys_that_are_not_strings_is_refused(self) -> None:
        for call in (lambda: echo.enqueue({17: 2}), lambda: echo.enqueue(value=[{"a": {17: 2}}])):
            with pytest.raises(TypeError, match=r"testapp\.tasks\.echo.*key 17"):
                call()

    def test_the_finished_signal_has_the_return_value(self) -> None:
        values = []

        def record(task_result, **_) -> None:
            values.append(task_result.return_value)

        task_finished.connect(record)
        self.addCleanup(task_finished.disconnect, record)
        echo.enqueue({"total": 3})
        echo.enqueue("no JSON")

        work_until(lambda: len(values) == 2)

        assert {"total": 3} in values

    def test_a_repeatable_task_finishes_while_the_database_is_down(self) -> None:
        backend = OutboxBackend("mail", {"OPTIONS": {"effects": "repeatable"}})
        connection = connections[app.alias]
        connection.close()

        with database_with(NAME="/missing/database"):
            backend.run(TaskCall(task=echo.module_path, args=[1], keywords={}), Delivery())

        assert connection.connection is None
