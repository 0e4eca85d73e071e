"""Runs a test scenario once for each point at which a handler could crash."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any, Unpack

import pytest
from sqlalchemy import Engine, event

from reliamq.app import Reliamq
from reliamq.handlers import Handler
from reliamq.handlers.handler import call_of
from reliamq.spi import ConfigurationError, EffectBusy
from reliamq.testing.crashing.cuts import Cut, Line, UnsafeToRepeat
from reliamq.testing.crashing.watching import Crash, Watch, before_statement
from reliamq.testing.staging import Stage
from reliamq.testing.staging.opening import Options, Plan
from reliamq.testing.staging.subscription import CRASHED
from reliamq.testing.staging.surroundings import StagedSurroundings

__all__ = ["crash_matrix"]

Story = Callable[[Stage], Awaitable[None]]
Paths = Mapping[Cut, Sequence[Cut]]
"""For each crash point, the points that the same handler call has passed before it."""
FAILURES = (Exception, pytest.fail.Exception)
MAX_ITERATIONS = 3
"""A point in a loop is tested only in the first iterations, because later ones rarely behave differently."""


async def crash_matrix(app: Reliamq, story: Story, **options: Unpack[Options]) -> Sequence[Cut]:
    """Run a scenario once for each step of the handlers that it reaches, and simulate a crash at that step.

    Each run gets a new `Stage`. After the crash the transaction is rolled back, `finally` blocks cannot call anything,
    and the message is redelivered. Unlike in a real crash, the process keeps its memory, and tasks that a handler has
    started are not interrupted. A handler's `call=` is crashed at each of its steps too.

    Args:
        app: The application under test.
        story: The scenario, an `async def` that takes the `Stage`. It creates its fakes, publishes, awaits
            `stage.settled()` and makes its assertions. If it fails without a crash, its own error is raised.
        **options: See `reliamq.testing.run`.

    Returns:
        The crash points that were tested.

    Raises:
        UnsafeToRepeat: The scenario fails after a crash. The error names the lines to fix.
        ConfigurationError: The scenario runs no handler, or fails only because it has run before.
    """
    plan = Plan(app, **options)
    outcomes: dict[Cut, BaseException | None] = {}

    with _observe_statements():
        paths = await _find_crash_points(plan, story)
        for cut in sorted(paths, key=lambda cut: cut.handler):
            try:
                if cut in await _Trial(cut).run(plan, story):
                    outcomes[cut] = None
            except FAILURES as error:  # reported below
                outcomes[cut] = error

        if culprits := _find_culprits(outcomes, paths):
            await _check_repeatable(plan, story)
            failed = sum(error is not None for error in outcomes.values())
            raise UnsafeToRepeat(culprits, failed, len(outcomes)) from culprits[0][1]
    return list(outcomes)


async def _find_crash_points(plan: Plan, story: Story) -> Paths:
    """Run the scenario without a crash, and return the points that it passes."""
    paths = await _Trial(None).run(plan, story)
    if not paths:
        raise ConfigurationError("the story ran no handler; publish a message in it, and await stage.settled()")
    return paths


async def _check_repeatable(plan: Plan, story: Story) -> None:
    """Raise `ConfigurationError` if the failures come from state that earlier runs left, and not from a handler."""
    try:
        await _Trial(None).run(plan, story)
    except FAILURES as error:
        raise ConfigurationError(
            "the story fails when it runs again, even without a crash; create its fakes inside it, and with Django "
            "empty its tables"
        ) from error


def _find_culprits(outcomes: Mapping[Cut, BaseException | None], paths: Paths) -> list[tuple[Cut, BaseException]]:
    """Return the failing points that follow a safe point, once per line. The step between the two is the cause."""
    culprits: dict[Line | None, tuple[Cut, BaseException]] = {}
    for cut, error in outcomes.items():
        earlier_error = next((outcomes[earlier] for earlier in reversed(paths[cut]) if earlier in outcomes), None)
        if error is not None and earlier_error is None:
            culprits.setdefault(cut.after, (cut, error))
    return list(culprits.values())


@contextmanager
def _observe_statements() -> Iterator[None]:
    event.listen(Engine, "before_cursor_execute", before_statement)
    try:
        with warnings.catch_warnings():  # a crash may fall between creating a coroutine and awaiting it
            warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
            yield
    finally:
        event.remove(Engine, "before_cursor_execute", before_statement)


class _Trial:
    """One run of a scenario, with one crash at `cut`, or without a crash if it is None."""

    def __init__(self, cut: Cut | None) -> None:
        self._cut = cut
        self._reached: dict[Cut, Sequence[Cut]] = {}
        self._visits: Counter[object] = Counter()

    async def run(self, plan: Plan, story: Story) -> Paths:
        """Run the scenario, and return the points that handlers have reached. Its errors propagate."""
        async with plan.staged(self._prepare) as stage:
            await story(stage)
        return self._reached

    def _prepare(self, infrastructure: StagedSurroundings) -> None:
        infrastructure.wrap = partial(self._instrument, infrastructure)

    def _instrument(self, infrastructure: StagedSurroundings, handler: Handler) -> Handler:
        if (call := call_of(handler)) is None:
            return self._watch(infrastructure, handler)

        # The handler continues the path of its call, so that it is not blamed for a call that is unsafe to repeat
        call_paths: list[Sequence[Cut]] = []
        watched_call = replace(call, handler=self._watch(infrastructure, call.handler, on_end=call_paths.append))
        return replace(self._watch(infrastructure, handler, earlier=lambda: call_paths[-1]), _call=watched_call)

    def _watch(
        self,
        infrastructure: StagedSurroundings,
        handler: Handler,
        *,
        earlier: Callable[[], Sequence[Cut]] = tuple,
        on_end: Callable[[Sequence[Cut]], None] = lambda path: None,
    ) -> Handler:
        """Return a handler whose function is traced.

        Args:
            infrastructure: Has the fakes.
            handler: The handler, or its call.
            earlier: Returns the points that were passed before the function starts.
            on_end: Receives the points that were passed when the function has returned.
        """
        function = handler.function

        @contextmanager
        def crashing() -> Iterator[Watch]:
            path = list(earlier())
            watch = Watch(function, infrastructure.replaced.values(), partial(self._is_cut, handler.name, path))
            with _redeliver_after_crash(watch):
                yield watch
            on_end(path)

        async def call_async(**arguments: Any) -> object:
            with crashing() as watch:
                return await watch.stepping(function(**arguments))

        def call(**arguments: Any) -> object:
            with crashing() as watch, watch.watching():
                return function(**arguments)

        return replace(handler, function=call_async if handler.is_async else call)

    def _is_cut(self, handler: str, path: list[Cut], step: str, before: Line | None, after: Line | None) -> bool:
        self._visits[handler, step, before] += 1
        point = Cut(handler, step, before, self._visits[handler, step, before], after)
        if point.turn <= MAX_ITERATIONS:
            self._reached[point] = tuple(path)
            path.append(point)
        return point == self._cut


@contextmanager
def _redeliver_after_crash(watch: Watch) -> Iterator[None]:
    """Turn a crash in the block, or right after it, into an immediate retry that does not count as an attempt."""
    try:
        yield
        watch.end()
    except Crash, BaseExceptionGroup, Exception:  # a task group or the handler may have wrapped the crash
        if not watch.is_dead:
            raise
        raise EffectBusy(timedelta(0), CRASHED) from None
