"""Runs a test's story once for each place at which a handler could die."""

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
"""For each place, the places that the same call of the handler has passed before."""
FAILURES = (Exception, pytest.fail.Exception)
MOST_TURNS = 3
"""A place in a loop is cut only in its first turns, because later ones show nothing new as a rule."""


async def crash_matrix(app: Reliamq, story: Story, **options: Unpack[Options]) -> Sequence[Cut]:
    """Run `story` on a new stage for each step of the handlers that it reaches, and let the process "die" there.

    story: an `async def` that takes the stage.  It makes its fakes, publishes, lets the stage settle, and asserts.
    After a cut the transaction is rolled back, no `finally` calls anything, and the message is delivered again.
    What the process has in memory stays, unlike in a real crash.  Tasks that a handler starts are not cut.
    options: those of `reliamq.testing.run`.  Returns the cuts that were made.
    Raises UnsafeToRepeat, which names the lines to mend; the story's own error if it fails without a crash; and
    ConfigurationError if it runs no handler, or fails only because it has run before.
    """
    plan, outcomes = Plan(app, **options), dict[Cut, BaseException | None]()
    with _seeing_statements():
        paths = await _rehearse(plan, story)
        for cut in sorted(paths, key=lambda cut: cut.handler):
            try:
                if cut in await _Performance(cut).run(plan, story):
                    outcomes[cut] = None
            except FAILURES as error:  # it is reported below
                outcomes[cut] = error
        if culprits := _culprits(outcomes, paths):
            await _check_repeatable(plan, story)
            failed = sum(error is not None for error in outcomes.values())
            raise UnsafeToRepeat(culprits, failed, len(outcomes)) from culprits[0][1]
    return list(outcomes)


async def _rehearse(plan: Plan, story: Story) -> Paths:
    """Run the story without a crash, and return the places that it passes."""
    if not (paths := await _Performance(None).run(plan, story)):
        raise ConfigurationError("the story ran no handler; let it publish a message, and await stage.settled()")
    return paths


async def _check_repeatable(plan: Plan, story: Story) -> None:
    """Raise ConfigurationError if the story's failures are due to its earlier runs, and not to a handler."""
    try:
        await _Performance(None).run(plan, story)
    except FAILURES as error:
        raise ConfigurationError(
            "the story fails when it runs again, even without a crash; let it make its fakes anew, and with Django "
            "let it empty its tables"
        ) from error


def _culprits(outcomes: Mapping[Cut, BaseException | None], paths: Paths) -> list[tuple[Cut, BaseException]]:
    """Return each failing cut that follows a safe one, because the step between has done the harm; each line once."""
    found: dict[Line | None, tuple[Cut, BaseException]] = {}
    for cut, error in outcomes.items():
        earlier_error = next((outcomes[one] for one in reversed(paths[cut]) if one in outcomes), None)
        if error is not None and earlier_error is None:
            found.setdefault(cut.after, (cut, error))
    return list(found.values())


@contextmanager
def _seeing_statements() -> Iterator[None]:
    event.listen(Engine, "before_cursor_execute", before_statement)
    try:
        with warnings.catch_warnings():  # a cut may come between making a coroutine and awaiting it
            warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
            yield
    finally:
        event.remove(Engine, "before_cursor_execute", before_statement)


class _Performance:
    """Runs a story once.  cut: where a handler dies, once; None: nowhere."""

    def __init__(self, cut: Cut | None) -> None:
        self._cut, self._passed, self._turns = cut, dict[Cut, Sequence[Cut]](), Counter[object]()

    async def run(self, plan: Plan, story: Story) -> Paths:
        """Return the places that handlers have come to.  Raises what the story does."""
        async with plan.staged(self._prepare) as stage:
            await story(stage)
        return self._passed

    def _prepare(self, surroundings: StagedSurroundings) -> None:
        surroundings.wrap = partial(self._watched, surroundings)

    def _watched(self, surroundings: StagedSurroundings, handler: Handler) -> Handler:
        function = handler.function

        def new_watch() -> Watch:
            return Watch(function, surroundings.replaced.values(), partial(self._is_cut, handler.name, []))

        async def call_async(**arguments: Any) -> None:
            with _as_redelivery(watch := new_watch()):
                await watch.stepping(function(**arguments))

        def call(**arguments: Any) -> None:
            with _as_redelivery(watch := new_watch()), watch.watching():
                function(**arguments)

        return replace(handler, function=call_async if handler.is_async else call)

    def _is_cut(self, handler: str, path: list[Cut], step: str, before: Line | None, after: Line | None) -> bool:
        self._turns[handler, step, before] += 1
        place = Cut(handler, step, before, self._turns[handler, step, before], after)
        if place.turn <= MOST_TURNS:
            self._passed[place] = tuple(path)
            path.append(place)
        return place == self._cut


@contextmanager
def _as_redelivery(watch: Watch) -> Iterator[None]:
    """Turn a crash in the block, or right after it, into an attempt that does not count and is repeated at once."""
    try:
        yield
        watch.end()
    except (Crash, BaseExceptionGroup, Exception):  # a task group or the handler may have wrapped the crash
        if not watch.is_dead:
            raise
        raise EffectBusy(timedelta(0), CRASHED) from None
