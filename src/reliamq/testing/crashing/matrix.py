"""Runs a test's story once for each place at which a handler could die."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import pairwise
from typing import Any, Unpack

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
MOST_TURNS = 3
"""A place in a loop is cut only in its first turns, because later ones show nothing new as a rule."""


async def crash_matrix(app: Reliamq, story: Story, **options: Unpack[Options]) -> Sequence[Cut]:
    """Run ``story`` on a new stage for each step of the handlers that it reaches, and let the process "die" there.

    story: an ``async def`` that takes the stage.  It makes its fakes, publishes, lets the stage settle, and asserts.
    After a cut the transaction is rolled back, no ``finally`` calls anything, and the message is delivered again.
    What the process has in memory stays, unlike in a real crash.  Tasks that a handler starts are not cut.
    options: those of :func:`reliamq.testing.run`.  Returns the cuts that were made.
    Raises UnsafeToRepeat, which names the lines to mend; the story's own error if it fails without a crash; and
    ConfigurationError if it runs no handler.
    """
    plan, outcomes = Plan(app, **options), dict[Cut, Exception | None]()
    with _seeing_statements():
        for cut in await _all_cuts(plan, story):
            try:
                if cut in await _Performance(cut).run(plan, story):
                    outcomes[cut] = None
            except Exception as error:  # it is reported below
                outcomes[cut] = error
    if culprits := _culprits(outcomes):
        failed = sum(error is not None for error in outcomes.values())
        raise UnsafeToRepeat(culprits, failed, len(outcomes)) from culprits[0][1]
    return list(outcomes)


async def _all_cuts(plan: Plan, story: Story) -> list[Cut]:
    """Run the story without a crash, and return the places that it passes, handler by handler."""
    passed = await _Performance(None).run(plan, story)
    if not passed:
        raise ConfigurationError("the story ran no handler; let it publish a message, and await stage.settled()")
    return sorted((cut for cut in passed if cut.turn <= MOST_TURNS), key=lambda cut: cut.handler)


def _culprits(outcomes: dict[Cut, Exception | None]) -> list[tuple[Cut, Exception]]:
    """Return the first of each row of failing cuts, because the step before it has done the harm; each line once."""
    found: dict[Line | None, tuple[Cut, Exception]] = {}
    for earlier, cut in pairwise([None, *outcomes]):
        was_safe = earlier is None or cut is None or earlier.handler != cut.handler or outcomes[earlier] is None
        if cut is not None and was_safe and (error := outcomes[cut]) is not None:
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
    """One run of a story.  cut: where a handler dies, once; None: nowhere."""

    def __init__(self, cut: Cut | None) -> None:
        self._cut, self._passed, self._turns = cut, list[Cut](), Counter[object]()

    async def run(self, plan: Plan, story: Story) -> Sequence[Cut]:
        """Return the places that handlers have come to.  Raises what the story does."""
        async with plan.staged(self._prepare) as stage:
            await story(stage)
        return self._passed

    def _prepare(self, surroundings: StagedSurroundings) -> None:
        surroundings.wrap = partial(self._watched, surroundings)

    def _watched(self, surroundings: StagedSurroundings, handler: Handler) -> Handler:
        function = handler.function
        new_watch = partial(Watch, function, surroundings.replaced.values(), partial(self._is_cut, handler.name))

        async def call_async(**arguments: Any) -> None:
            with _as_redelivery(watch := new_watch()):
                await watch.stepping(function(**arguments))

        def call(**arguments: Any) -> None:
            with _as_redelivery(watch := new_watch()), watch.watching():
                function(**arguments)

        return replace(handler, function=call_async if handler.is_async else call)

    def _is_cut(self, handler: str, step: str, before: Line | None, after: Line | None) -> bool:
        self._turns[handler, step, before] += 1
        self._passed.append(place := Cut(handler, step, before, self._turns[handler, step, before], after))
        return place == self._cut


@contextmanager
def _as_redelivery(watch: Watch) -> Iterator[None]:
    """Turn a crash in the block, or right after it, into an attempt that does not count and is repeated at once."""
    try:
        yield
        watch.end()
    except Crash:
        raise EffectBusy(timedelta(0), CRASHED) from None
