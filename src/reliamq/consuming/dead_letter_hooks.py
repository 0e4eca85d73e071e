"""Calls the `on_dead_letter` hooks, after a dead letter is stored and before its message is acknowledged.

A crash or a shutdown before the calls have ended leaves the message unacknowledged, so the broker redelivers it. A hook
that raises or times out is reported and not retried, so that a broken hook cannot hold messages forever.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, Self

import anyio

from reliamq.consuming.callbacks import check_callback, is_async_callback
from reliamq.consuming.crash_isolation import CrashIsolation
from reliamq.consuming.failure_log import fields_of
from reliamq.consuming.hung_threads import HungThreads
from reliamq.consuming.retry import DeadLettered
from reliamq.consuming.time_limit import TimeLimit
from reliamq.runtime.tasks import keep_until_it_ends
from reliamq.runtime.threads import run_in_thread
from reliamq.spi import DeadLetterRecord, ReliamqError
from reliamq.telemetry.error_reports import exc_info_of, report_error
from reliamq.telemetry.errors import describe
from reliamq.topics.correlation import Cause, current_cause
from reliamq.topics.derived_ids import HandlerRun, current_run, hook_run

__all__ = ["DeadLetterHook", "HookRunner"]

logger = logging.getLogger("reliamq.consuming")
HOOK_TIMEOUT_SECONDS = 30.0
CLEANUP_SECONDS = 1.0
"""How long a cancelled hook is awaited, so that it can roll back. After that it is abandoned."""
MAX_CONCURRENT_CALLS = 16
FAILED = "message %s, topic %s, group %s: on_dead_letter hook %s failed, and is not retried: %s"
CRASHES_TOO_OFTEN = "it was not called, because the process has repeatedly died while this dead letter was processed"


@dataclass(frozen=True, slots=True)
class DeadLetterHook:
    """A registered hook.

    Attributes:
        name: Names the hook in the log.
        call: Calls the user's function with the keyword argument `record`.
        is_async: Whether `call` is an `async def`. Otherwise it runs in a thread.
    """

    name: str
    call: Callable[..., Any]
    is_async: bool

    @classmethod
    def of(cls, function: Callable[[DeadLetterRecord], Any]) -> Self:
        """Return the hook for a user's function. Raises ConfigurationError if the function cannot be one."""
        name = check_callback(function, "on_dead_letter", "the DeadLetterRecord")
        is_async = is_async_callback(function)

        async def call_async(record: DeadLetterRecord) -> None:
            await function(record)

        def call_sync(record: DeadLetterRecord) -> None:
            result = function(record)
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError("the hook returned a coroutine instead of doing its work; make it async def")

        return cls(name, call_async if is_async else call_sync, is_async)


class HookRunner:
    """Calls the hooks for the dead letters of one consumer. It is false if there are no hooks."""

    def __init__(self, hooks: Sequence[DeadLetterHook], isolation: CrashIsolation, threads: HungThreads) -> None:
        self._hooks = tuple(hooks)
        self._isolation = isolation
        self._threads = threads
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_CALLS)
        self._thread_limiter = anyio.CapacityLimiter(MAX_CONCURRENT_CALLS)  # the application may exhaust the default

    def __bool__(self) -> bool:
        return bool(self._hooks)

    async def run(self, dead: DeadLettered) -> None:
        """Call each hook in turn, and report its failure. After a cancellation, some may not have been called."""
        # A hook may be what crashed the process, and then no other message must get the blame (C4)
        isolation = self._isolation.alone() if dead.delivery.crashes else nullcontext()

        async with self._slots, isolation:
            run = hook_run(dead.record)
            try:
                for hook in self._hooks:
                    error = ReliamqError(CRASHES_TOO_OFTEN) if dead.skips_hooks else await self._call(hook, dead, run)
                    if error is not None:
                        dead.context.run(_report_failure, hook, dead.record, error)
            finally:
                if run is not None:
                    run.is_over = True

    async def _call(self, hook: DeadLetterHook, dead: DeadLettered, run: HandlerRun | None) -> BaseException | None:
        """Call a hook within its timeout, and return its error, if any."""
        context = dead.context.copy()
        context.run(current_run.set, run)

        # A separate task, so that a hook that ignores its cancellation can be abandoned
        task = asyncio.create_task(self._call_in_task(hook, dead.record), context=context)
        try:
            await asyncio.wait([task], timeout=HOOK_TIMEOUT_SECONDS)
            if task.done():
                return ReliamqError("the hook's task was cancelled") if task.cancelled() else task.result()
        finally:
            if task.cancel():
                keep_until_it_ends(task)
                with anyio.CancelScope(shield=True):
                    await asyncio.wait([task], timeout=CLEANUP_SECONDS)

        return TimeoutError(f"the hook took longer than {HOOK_TIMEOUT_SECONDS:g} s")

    async def _call_in_task(self, hook: DeadLetterHook, record: DeadLetterRecord) -> BaseException | None:
        cause = Cause(record.message)
        current_cause.set(cause)

        try:
            await (hook.call(record=record) if hook.is_async else self._call_in_thread(hook, record))
        except KeyboardInterrupt, GeneratorExit:
            raise
        except BaseException as error:  # includes sys.exit(), and a CancelledError that a client library has raised
            return error
        finally:
            cause.message = None
        return None

    async def _call_in_thread(self, hook: DeadLetterHook, record: DeadLetterRecord) -> None:
        limit = TimeLimit(asyncio.current_task())  # type: ignore[arg-type]  # there always is a task
        try:
            call = partial(_call_and_track, hook, record, limit)
            await run_in_thread(call, limiter=self._thread_limiter)
        finally:
            if limit.thread_effects:
                self._threads.add(limit)


def _call_and_track(hook: DeadLetterHook, record: DeadLetterRecord, limit: TimeLimit) -> None:
    limit.thread_effects = "repeatable"
    try:
        hook.call(record=record)
    except StopIteration as error:  # a future cannot carry it
        raise RuntimeError("the hook raised StopIteration") from error
    finally:
        limit.thread_effects = ""


def _report_failure(hook: DeadLetterHook, record: DeadLetterRecord, error: BaseException) -> None:
    message = record.message
    arguments = (message.id, message.topic, record.group, hook.name, describe(error))
    fields = {**fields_of(record), "hook": hook.name}
    report_error(logger, FAILED, *arguments, exc_info=exc_info_of(error, error.__traceback__), fields=fields)
