"""A backend for the tasks of Django 6: `enqueue` adds a row to the outbox, and reliamq's workers run the task.

Each queue is a topic.  A message has the name of its task, and the arguments as JSON.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from traceback import format_exception
from typing import Any, ClassVar

from django.db import connections, transaction
from django.tasks import Task, TaskContext, TaskResult, TaskResultStatus, task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json
from django.utils.module_loading import autodiscover_modules
from pydantic import BaseModel, JsonValue

from reliamq.django import outbox
from reliamq.django.connections import in_transactions
from reliamq.django.project import app
from reliamq.spi import ConfigurationError, Delivery, TransactionRequired
from reliamq.spi.arguments import need
from reliamq.topics import Topic
from reliamq.topics.topic import new_message_id

__all__ = ["OutboxBackend", "TaskCall", "declare_queues"]

GROUP = "django-tasks"
OPTIONS = {"effects", "concurrency", "timeout", "retry", "topic"}
_loaded_at_start: set[str] = set()
"""The modules that every process of the project has, and so every worker."""


class TaskCall(BaseModel):
    """The message that asks for one run of a task.  task: the module and the name of its function."""

    __message_type__: ClassVar[str] = "django-task"

    task: str
    args: list[JsonValue]
    keywords: dict[str, JsonValue]


def declare_queues() -> None:
    """If `TASKS` has this backend, declare its topics and handlers, and import each installed app's `tasks`."""
    backends = [one for one in task_backends.all() if isinstance(one, OutboxBackend)]
    for backend in backends:
        backend.declare()
    if backends:
        autodiscover_modules("tasks")
        _loaded_at_start.update(sys.modules)


class OutboxBackend(BaseTaskBackend):
    """Enqueues a task in the current transaction.  It keeps no results, and knows no priorities and no `run_after`.

    `OPTIONS`: `effects` (required), `concurrency`, `timeout` and `retry`, as in `app.handler`; and
    `topic`, with which the names of the queues' topics begin (`"tasks"`).
    """

    supports_defer = supports_get_result = supports_priority = False

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        where = f"TASKS['{alias}']"
        need(bool(self.queues), f"{where}['QUEUES']", "a list of names, because each queue is a topic", [])
        fine = "effects" in self.options and OPTIONS.issuperset(self.options)
        wanted = f"a dict with 'effects', such as 'transaction', and no keys but {sorted(OPTIONS)}"
        need(fine, f"{where}['OPTIONS']", wanted, sorted(self.options))
        self.supports_async_task = self.options["effects"] != "transaction"

    def declare(self) -> None:
        """Declare a topic and a handler for each queue."""
        options = {name: value for name, value in self.options.items() if name != "topic"}
        for queue in sorted(self.queues):
            app.handler(app.topic(self._topic_name(queue), TaskCall), group=GROUP, **options)(self.run)

    def enqueue(self, task: Task, args: Sequence[object], kwargs: Mapping[str, object]) -> TaskResult:
        """Add the task to the outbox in the current transaction; outside of a transaction, commit it at once.

        Raises InvalidTask if workers would not find the task, TypeError or InvalidMessage if an argument is no JSON,
        TooLarge, and TransactionRequired if only other databases than that of the outbox are in a transaction.
        """
        self.validate_task(task)
        topic, result = self._topic_of(task), self._result(task, new_message_id(), args, kwargs, timezone.now())
        _check_workers_find(task)
        _check_transaction()
        _check_keys(task, [result.args, result.kwargs])
        call = TaskCall(task=task.module_path, args=result.args, keywords=result.kwargs)
        with transaction.atomic(using=app.alias):
            outbox.add(topic, call, id=result.id)
        task_enqueued.send(type(self), task_result=result)
        return result

    def run(self, call: TaskCall, delivery: Delivery) -> None:
        """Run the task that a message names.  Raises LookupError if there is no such task, and what the task raises."""
        result = self._started(call, delivery)
        task_started.send(type(self), task_result=result)
        context = [TaskContext(task_result=result)] if result.task.takes_context else []
        try:
            value = result.task.call(*context, *result.args, **result.kwargs)
        except Exception as error:
            self._finish(replace(result, errors=[_as_task_error(error)]), TaskResultStatus.FAILED)
            raise

        finish = partial(self._finish, result, TaskResultStatus.SUCCESSFUL, value)
        if connections[app.alias].in_atomic_block:
            transaction.on_commit(finish, using=app.alias)
        else:  # on_commit would connect, and so fail a finished task while the database is down
            finish()

    def _started(self, call: TaskCall, delivery: Delivery) -> TaskResult:
        if (task := _find(call.task)) is None:  # it is tried again, because a newer worker may have the task
            raise LookupError(f"this worker has no task '{call.task}'; deploy it, then replay the message")
        result = self._result(task, delivery.message.id, call.args, call.keywords, delivery.message.time)
        # Django counts the attempts by this list, and nobody remembers which workers made the earlier ones
        workers = [*[""] * (delivery.attempt - 1), f"{socket.gethostname()}:{os.getpid()}"]
        now = timezone.now()
        return replace(
            result, status=TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now, worker_ids=workers
        )

    def _finish(self, result: TaskResult, status: TaskResultStatus, value: object = None) -> None:
        with suppress(TypeError, ValueError):  # the value is not stored, so it need not be JSON
            value = normalize_json(value)
        finished = replace(result, status=status, finished_at=timezone.now())
        object.__setattr__(finished, "_return_value", value)  # Django has no other way for a backend to set it

        # Django logs the errors of receivers; they must not repeat a task, or hide its own error
        task_finished.send_robust(type(self), task_result=finished)

    def _result(
        self, task: Task, id: str, args: Sequence[object], kwargs: Mapping[str, object], enqueued_at: datetime
    ) -> TaskResult:
        """Return the state of a task that waits.  Django makes JSON of its arguments, or raises TypeError."""
        not_yet = {"started_at": None, "last_attempted_at": None, "finished_at": None}
        given = {"task": task, "id": id, "args": args, "kwargs": kwargs, "enqueued_at": enqueued_at}
        ready = TaskResultStatus.READY
        return TaskResult(status=ready, backend=self.alias, errors=[], worker_ids=[], **given, **not_yet)

    def _topic_name(self, queue: str) -> str:
        return f"{self.options.get('topic', 'tasks')}.{queue}"

    def _topic_of(self, task: Task) -> Topic[TaskCall]:
        if (topic := app.topics.get(self._topic_name(task.queue_name))) is None:
            raise ConfigurationError(
                f"queue '{task.queue_name}' has no topic; add 'reliamq.django' to INSTALLED_APPS, and have the queue "
                "in TASKS when Django starts"
            )
        return topic


def _find(name: str) -> Task | None:
    """Return the task with this name, or None.  Nothing is imported, because the name comes from a message."""
    module, _, attribute = name.rpartition(".")
    found = getattr(sys.modules.get(module), "__dict__", {}).get(attribute)
    return found if isinstance(found, Task) else None


def _check_workers_find(task: Task) -> None:
    found = _find(task.module_path)
    if found is None or found.func is not task.func or task.func.__module__ not in _loaded_at_start:
        raise InvalidTask(
            f"workers would not find the task {task.module_path}, because they import nothing that a message names; "
            "define it with @task as its outermost decorator in the tasks.py of an installed app, or import it there"
        )


def _check_keys(task: Task, value: object) -> None:
    """Raise TypeError if a dict in the arguments has a key that is not a string, which Django does not check."""
    if isinstance(value, list):
        for item in value:
            _check_keys(task, item)
    elif isinstance(value, dict):
        for key, item in value.items():
            if not isinstance(key, str):
                raise TypeError(
                    f"an argument of task {task.module_path} has a dict with the key {key!r}, but JSON keys are "
                    "strings; convert the keys with str(), or pass a list of pairs"
                )
            _check_keys(task, item)


def _check_transaction() -> None:
    aliases = [one.alias for one in in_transactions()]
    if aliases and app.alias not in aliases:
        raise TransactionRequired(
            f"the task would run even if the transaction on {aliases} is rolled back, because the outbox is in "
            f"'{app.alias}'; enqueue it in transaction.atomic(using='{app.alias}'), or from transaction.on_commit()"
        )


def _as_task_error(error: Exception) -> TaskError:
    kind = f"{type(error).__module__}.{type(error).__qualname__}"
    return TaskError(exception_class_path=kind, traceback="".join(format_exception(error)))
