"""Simulates several processes on one event loop, in a repeatable order."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar, copy_context
from functools import partial

import pytest
from anyio._backends._asyncio import CancelScope

from tests.support.virtual_time import use_virtual_time

START_TIME = 1_700_000_000.0

_current_process: ContextVar[Process | None] = ContextVar("current_process", default=None)


class Process:
    """A task and everything that it starts.

    Attributes:
        is_killed: Its tasks still unwind, so the simulation must discard their requests and effects.
        deferred: Reschedules the callbacks that became due while it was frozen.
    """

    def __init__(self, name: str, main: Callable[[Process], Coroutine]) -> None:
        self.name = name
        self.is_frozen = False
        self.is_killed = False
        self.deferred: list[Callable[[], object]] = []

        context = copy_context()
        context.run(_current_process.set, self)
        self.task = asyncio.create_task(main(self), context=context)

    def freeze(self) -> None:
        """Suspend all tasks and timers, like SIGSTOP or a paused virtual machine."""
        self.is_frozen = True

    def resume(self) -> None:
        self.is_frozen = False
        for reschedule in self.deferred:
            reschedule()
        self.deferred.clear()

    def kill(self) -> None:
        if not self.is_killed:
            self.is_killed = True
            self.resume()
            self.task.cancel()


def current_process() -> Process | None:
    return _current_process.get()


def run_repeatably(main: Callable[[], Coroutine], seed: int, *, can_freeze: bool = True) -> None:
    """Run a coroutine function in virtual time.

    Args:
        main: The function.
        seed: Determines reliamq's own jitter.
        can_freeze: Whether `Process.freeze` works, which slows down every callback.
    """
    state = random.getstate()
    random.seed(seed)
    try:
        with use_virtual_time(START_TIME), pytest.MonkeyPatch.context() as patch:
            # anyio cancels scopes and tasks in the order of a set, which would depend on their memory addresses.
            patch.setattr(CancelScope, "__hash__", lambda _: 0)
            patch.setattr("reliamq.runtime.ticks._offset_seconds", random.random())
            with asyncio.Runner(loop_factory=_FreezingLoop if can_freeze else _Loop) as runner:
                runner.run(main())
    finally:
        random.setstate(state)


class _NumberedTask(asyncio.Task):
    def __init__(self, number: int, coroutine: Coroutine, **options) -> None:
        self._number = number
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self._number


class _Loop(asyncio.SelectorEventLoop):
    """Numbers its tasks, so that sets of them have a repeatable order."""

    def __init__(self) -> None:
        super().__init__()
        numbers = itertools.count()
        self.set_task_factory(
            lambda loop, coroutine, **options: _NumberedTask(next(numbers), coroutine, loop=loop, **options)
        )


class _FreezingLoop(_Loop):
    """Defers the callbacks of frozen processes."""

    def call_soon(self, callback, *arguments, context=None):
        return self._schedule(super().call_soon, partial(callback, *arguments), context)

    def call_at(self, when, callback, *arguments, context=None):
        return self._schedule(partial(super().call_at, when), partial(callback, *arguments), context)

    def _schedule(self, schedule: Callable, callback: Callable[[], object], context: Context | None) -> asyncio.Handle:
        context = copy_context() if context is None else context
        process = context.get(_current_process)

        def run() -> None:
            if process is not None and process.is_frozen:
                process.deferred.append(partial(self.call_soon, run, context=context))
            elif not handle.cancelled():
                callback()

        handle = schedule(run, context=context)
        return handle
