"""Calls one handler inside the guard that keeps its effect from happening twice, for one message or for a batch."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, cast

from pydantic import BaseModel

from reliamq.consuming.gate import Gate
from reliamq.consuming.time_limit import HANDLER, TimeLimit
from reliamq.handlers import Batch, Handler
from reliamq.handlers.plan import Arguments
from reliamq.spi import Delivery, EffectGuard, ProcessedId

__all__ = ["Prepared", "Station"]


@dataclass(frozen=True, slots=True)
class Prepared:
    """A message that can join a batch.  delivery: as the handler sees it."""

    station: Station
    batch: Batch
    delivery: Delivery
    model: BaseModel
    identity: ProcessedId


class MarksBatches(Protocol):
    """A guard for transactions that can commit the processed ids of several messages with one effect."""

    def mark_too(self, session: Any, identities: Sequence[ProcessedId]) -> None:
        """Insert more processed ids in the session that the guard has given to the effect."""
        ...


class Station:
    """A handler, with its guard and its gate, if it has one.  arguments: makes the handler's arguments."""

    __slots__ = ("_arguments", "_guard", "_is_async", "_seconds", "gate", "handler")

    def __init__(self, handler: Handler, guard: EffectGuard, arguments: Arguments, gate: Gate | None) -> None:
        self.handler, self._guard, self._arguments, self.gate = handler, guard, arguments, gate
        self._seconds, self._is_async = handler.timeout.total_seconds(), handler.is_async

    def run(self, identity: ProcessedId, model: BaseModel, delivery: Delivery, limit: TimeLimit) -> Awaitable[Any]:
        """Run the handler for one message, unless it was applied before.  Raises what the handler or the guard does."""
        if self.handler.batch is None:
            return self._apply(identity, model, delivery, limit, None)
        return self._apply(identity, [model], [delivery], limit, None)

    def run_batch(self, batch: Sequence[Prepared], limit: TimeLimit) -> Awaitable[bool]:
        """Run the handler for several messages.  If one was applied before, this returns False or raises."""
        first, *others = [one.identity for one in batch]
        guard = cast(MarksBatches, self._guard)  # with any other guard for transactions a batch handler is refused
        mark = partial(guard.mark_too, identities=others) if self.handler.effects == "transaction" else None
        return self._apply(first, [one.model for one in batch], [one.delivery for one in batch], limit, mark)

    def _apply(
        self, identity: ProcessedId, model: Any, delivery: Any, limit: TimeLimit, mark: Callable[[Any], None] | None
    ) -> Awaitable[bool]:
        """Call the guard with the handler as its effect.  mark: stores more processed ids in the guard's session."""
        function = self.handler.function
        if self._is_async:

            async def effect(resource: Any) -> None:
                if mark is not None:
                    await resource.run_sync(mark)
                limit.enter(HANDLER, self._seconds)
                limit.handler_ran = True
                try:
                    await function(**self._arguments(model, delivery, resource))
                finally:
                    limit.enter()

            return self._guard.apply(identity, effect)

        def plain_effect(resource: Any) -> None:
            if mark is not None:
                mark(resource)
            limit.enter(HANDLER, self._seconds)
            limit.handler_ran = True
            try:
                _refuse_unfinished(function(**self._arguments(model, delivery, resource)))
            finally:
                limit.enter()

        return self._guard.apply_in_thread(identity, plain_effect)


def _refuse_unfinished(result: object) -> None:
    """Raise TypeError if a plain ``def`` handler returned a coroutine or a generator instead of doing its work."""
    if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError(f"the handler returned a {type(result).__name__} instead of doing its work; make it async def")
