"""A backend for Django 6's Tasks framework: `enqueue` adds a message to the outbox, and a worker runs the task.

Each queue is a topic. A message contains the task's import path, and its arguments as JSON.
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
from reliamq.django.connections import connections_in_atomic
from reliamq.django.project import app
from reliamq.spi import ConfigurationError, Delivery, TransactionRequired
from reliamq.spi.arguments import need
from reliamq.topics import Topic
from reliamq.topics.derived_ids import named_id
from reliamq.topics.topic import new_message_id

__all__ = ["OutboxBackend", "TaskCall", "declare_queues"]

GROUP = "django-tasks"
OPTIONS = {"effects", "concurrency", "timeout", "retry", "topic"}
_modules_at_startup: set[str] = set()
"""The modules that every process of the project has imported at startup, and that workers therefore have too."""


class TaskCall(BaseModel):
    """A message that requests one run of a task.

    Attributes:
        task: The import path of the task's function.
        args: The positional arguments.
        keywords: The keyword arguments.
    """

    __message_type__: ClassVar[str] = "django-task"

    task: str
    args: list[JsonValue]
    keywords: dict[str, JsonValue]


def declare_queues() -> None:
    """If `TASKS` has this backend, declare its topics and handlers, and import each installed app's `tasks`."""
    backends = [backend for backend in task_backends.all() if isinstance(backend, OutboxBackend)]
    for backend in backends:
        backend.declare()

    if backends:
        autodiscover_modules("tasks")
        _modules_at_startup.update(sys.modules)


class OutboxBackend(BaseTaskBackend):
    """Enqueues tasks in the current transaction. It does not support stored results, priorities or `run_after`.

    `OPTIONS` accepts `effects` (required), `concurrency`, `timeout` and `retry`, as in `app.handler`. It also accepts
    `topic`, the prefix of the queues' topic names, which defaults to `"tasks"`.
    """

    supports_defer = False
    supports_get_result = False
    supports_priority = False

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        setting = f"TASKS['{alias}']"
        need(bool(self.queues), f"{setting}['QUEUES']", "a list of names, because each queue is a topic", [])

        is_valid = "effects" in self.options and OPTIONS.issuperset(self.options)
        expected = f"a dict with 'effects', such as 'transaction', and no keys other than {sorted(OPTIONS)}"
        need(is_valid, f"{setting}['OPTIONS']", expected, sorted(self.options))

        self.supports_async_task = self.options["effects"] != "transaction"

    def declare(self) -> None:
        """Declare a topic and a handler for each queue."""
        options = {name: value for name, value in self.options.items() if name != "topic"}
        for queue in sorted(self.queues):
            topic = app.topic(self._topic_name(queue), TaskCall)
            app.handler(topic, group=GROUP, **options)(self.run)

    def enqueue(self, task: Task, args: Sequence[object], kwargs: Mapping[str, object]) -> TaskResult:
        """Add the task to the outbox in the current transaction. Outside of a transaction, it is committed immediately.

        Raises:
            InvalidTask: Workers would not find the task.
            TypeError: An argument is not JSON serializable.
            InvalidMessage: An argument cannot be encoded in a message.
            TooLarge: The message exceeds the size limit.
            TransactionRequired: A transaction is open on another database, but not on the outbox's database.
        """
        self.validate_task(task)
        topic = self._topic_of(task)
        task_id = named_id(topic.name, task.module_path) or new_message_id()
        result = self._ready_result(task, task_id, args, kwargs, timezone.now())

        _check_discoverable(task)
        _check_transaction()
        _check_keys(task, [result.args, result.kwargs])

        call = TaskCall(task=task.module_path, args=result.args, keywords=result.kwargs)
        with transaction.atomic(using=app.alias):
            outbox.add(topic, call, id=result.id)

        task_enqueued.send(type(self), task_result=result)
        return result

    def run(self, call: TaskCall, delivery: Delivery) -> None:
        """Run the task that a message names. Exceptions from the task propagate.

        Raises:
            LookupError: This worker has no such task.
        """
        result = self._running_result(call, delivery)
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

    def _running_result(self, call: TaskCall, delivery: Delivery) -> TaskResult:
        if (task := _find_task(call.task)) is None:  # the message is retried, because a newer worker may have the task
            raise LookupError(f"this worker has no task '{call.task}'; deploy it, then replay the message")

        result = self._ready_result(task, delivery.message.id, call.args, call.keywords, delivery.message.time)

        # Django counts attempts by the length of `worker_ids`. The workers of earlier attempts are not recorded
        earlier_workers = [""] * (delivery.attempt - 1)
        workers = [*earlier_workers, f"{socket.gethostname()}:{os.getpid()}"]
        now = timezone.now()
        return replace(
            result, status=TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now, worker_ids=workers
        )

    def _finish(self, result: TaskResult, status: TaskResultStatus, value: object = None) -> None:
        with suppress(TypeError, ValueError):  # the value is not stored, so it need not be JSON
            value = normalize_json(value)
        finished = replace(result, status=status, finished_at=timezone.now())
        object.__setattr__(finished, "_return_value", value)  # Django has no other way for a backend to set it

        # `send_robust` only logs a receiver's error, which must not retry the task or hide the task's own error
        task_finished.send_robust(type(self), task_result=finished)

    def _ready_result(
        self, task: Task, id: str, args: Sequence[object], kwargs: Mapping[str, object], enqueued_at: datetime
    ) -> TaskResult:
        """Return the result of a task that has not started. Django converts its arguments to JSON, or raises."""
        return TaskResult(
            task=task,
            id=id,
            status=TaskResultStatus.READY,
            enqueued_at=enqueued_at,
            started_at=None,
            last_attempted_at=None,
            finished_at=None,
            args=args,
            kwargs=kwargs,
            backend=self.alias,
            errors=[],
            worker_ids=[],
        )

    def _topic_name(self, queue: str) -> str:
        return f"{self.options.get('topic', 'tasks')}.{queue}"

    def _topic_of(self, task: Task) -> Topic[TaskCall]:
        if (topic := app.topics.get(self._topic_name(task.queue_name))) is None:
            raise ConfigurationError(
                f"queue '{task.queue_name}' has no topic; add 'reliamq.django' to INSTALLED_APPS, and list the queue "
                "in TASKS before Django starts"
            )
        return topic


def _find_task(name: str) -> Task | None:
    """Return the task with this import path, or None. Nothing is imported, because the path comes from a message."""
    module, _, attribute = name.rpartition(".")
    found = getattr(sys.modules.get(module), "__dict__", {}).get(attribute)
    return found if isinstance(found, Task) else None


def _check_discoverable(task: Task) -> None:
    found = _find_task(task.module_path)
    if found is None or found.func is not task.func or task.func.__module__ not in _modules_at_startup:
        raise InvalidTask(
            f"workers would not find the task {task.module_path}, because they do not import modules on demand; "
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
    aliases = [connection.alias for connection in connections_in_atomic()]
    if aliases and app.alias not in aliases:
        raise TransactionRequired(
            f"the task would run even if the transaction on {aliases} is rolled back, because the outbox is in "
            f"'{app.alias}'; enqueue it in transaction.atomic(using='{app.alias}'), or from transaction.on_commit()"
        )


def _as_task_error(error: Exception) -> TaskError:
    class_path = f"{type(error).__module__}.{type(error).__qualname__}"
    return TaskError(exception_class_path=class_path, traceback="".join(format_exception(error)))
