"""Calls one handler inside the guard that keeps its effect from happening twice, for one message or for a batch."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Iterator, Sequence
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, cast

from pydantic import BaseModel

from reliamq.consuming.admission import Admission
from reliamq.consuming.context import run_in_context
from reliamq.consuming.time_limit import HANDLER, TimeLimit
from reliamq.handlers import Batch, Handler
from reliamq.handlers.handler import Arguments
from reliamq.spi import Delivery, EffectGuard, ProcessedId
from reliamq.telemetry.logs import handling
from reliamq.topics import Plain

__all__ = ["HandlerInvoker", "Prepared"]


@dataclass(slots=True)
class Prepared:
    """A message that can join a batch.  delivery: as the handler sees it."""

    station: HandlerInvoker
    batch: Batch
    delivery: Delivery
    model: BaseModel


class MarksBatches(Protocol):
    """A guard for transactions that can commit the effects and the processed ids of several messages together."""

    def mark_too(self, session: Any, identities: Sequence[ProcessedId]) -> None:
        """Insert more processed ids in the session that the guard has given to the effect."""
        ...

    def end_call(self, session: Any) -> None:
        """Leave the session so that the next call of the handler finds what it would find in a new transaction."""
        ...


class HandlerInvoker:
    """A handler, with its guard and its gate, if it has one.  arguments: makes the handler's arguments."""

    def __init__(self, handler: Handler, guard: EffectGuard, arguments: Arguments, gate: Admission | None) -> None:
        self.handler, self._arguments, self.gate = handler, arguments, gate
        self._seconds, self._is_async = handler.timeout.total_seconds(), handler.is_async
        self._guard = guard
        self._marks = cast(MarksBatches, guard)  # with any other guard for transactions a batch is refused
        self._needs_guard = handler.effects != "repeatable" or not self._is_async
        # The type of a plain message may be the name of a class, whose renaming must not repeat effects (I1)
        self._one_type = "plain" if isinstance(handler.topic.foreign, Plain) else ""

    def run(self, model: Any, delivery: Delivery, limit: TimeLimit) -> Awaitable[Any]:
        """Run the handler for one message, unless it was applied before.  Raises what the handler or the guard does."""
        given: Any = delivery
        if self.handler.takes_list:
            model, given = [model], [delivery]
        if not self._needs_guard:
            return self._call(model, given, limit, None)
        if self._is_async:
            return self._guard.apply(self._identity(delivery), partial(self._call, model, given, limit))
        return self._guard.apply_in_thread(self._identity(delivery), partial(self._call_plainly, model, given, limit))

    def run_batch(self, batch: Sequence[Prepared], limit: TimeLimit) -> Awaitable[bool]:
        """Run the handler for several messages.  If one was applied before, this returns False or raises."""
        first, *others = [self._identity(one.delivery) for one in batch]
        if self._is_async:
            return self._guard.apply(first, partial(self._call_for_all, batch, others, limit))
        return self._guard.apply_in_thread(first, partial(self._call_plainly_for_all, batch, others, limit))

    def _identity(self, delivery: Delivery) -> ProcessedId:
        handler, message = self.handler, delivery.message
        return ProcessedId(handler.topic.name, handler.group, self._one_type or message.type, message.id)

    # --- an async def ----------------------------------------------------------------------------------------------

    async def _call(self, model: Any, delivery: Any, limit: TimeLimit, resource: Any) -> None:
        """Call the handler within its time limit.  resource: what the guard gives, such as a session."""
        limit.enter(HANDLER, self._seconds)
        limit.handler_ran = True
        try:
            await self.handler.function(**self._arguments(model, delivery, resource))
        finally:
            limit.enter()

    async def _call_for_all(
        self, batch: Sequence[Prepared], others: Sequence[ProcessedId], limit: TimeLimit, session: Any
    ) -> None:
        """Call the handler with a list, or for each message.  others: the ids that the guard has not stored."""
        if self.handler.effects == "transaction":
            await session.run_sync(self._marks.mark_too, others)
        if self.handler.takes_list:
            await self._call(*_as_lists(batch), limit, session)
            return
        for one in _in_turn(batch, limit):
            await run_in_context(copy_context(), self._call_and_flush(one, limit, session))

    async def _call_and_flush(self, prepared: Prepared, limit: TimeLimit, session: Any) -> None:
        await self._call(prepared.model, prepared.delivery, limit, session)
        await session.run_sync(self._marks.end_call)

    # --- a plain def, in a thread ----------------------------------------------------------------------------------

    def _call_plainly(self, model: Any, delivery: Any, limit: TimeLimit, resource: Any) -> None:
        limit.enter(HANDLER, self._seconds)
        limit.handler_ran = True
        limit.thread_effects = self.handler.effects
        try:
            _refuse_unfinished(self.handler.function(**self._arguments(model, delivery, resource)))
        finally:
            limit.thread_effects = ""
            limit.enter()

    def _call_plainly_for_all(
        self, batch: Sequence[Prepared], others: Sequence[ProcessedId], limit: TimeLimit, session: Any
    ) -> None:
        if self.handler.effects == "transaction":
            self._marks.mark_too(session, others)
        if self.handler.takes_list:
            self._call_plainly(*_as_lists(batch), limit, session)
            return
        for one in _in_turn(batch, limit):
            copy_context().run(self._call_and_flush_in_thread, one, limit, session)

    def _call_and_flush_in_thread(self, prepared: Prepared, limit: TimeLimit, session: Any) -> None:
        self._call_plainly(prepared.model, prepared.delivery, limit, session)
        self._marks.end_call(session)


def _as_lists(batch: Sequence[Prepared]) -> tuple[list[BaseModel], list[Delivery]]:
    return [one.model for one in batch], [one.delivery for one in batch]


def _in_turn(batch: Sequence[Prepared], limit: TimeLimit) -> Iterator[Prepared]:
    """Yield each message of a batch, and let the log name it meanwhile."""
    for one in batch:
        if limit.expired:  # a thread cannot be cancelled, and the messages run singly by now
            raise TimeoutError("the batch was cut short")
        handling.set(one.delivery)
        yield one
    handling.set(None)


def _refuse_unfinished(result: object) -> None:
    """Raise TypeError if a plain `def` handler returned a coroutine or a generator instead of doing its work."""
    if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError(f"the handler returned a {type(result).__name__} instead of doing its work; make it async def")
