"""Handles one message: chooses its handler, decodes it, runs the handler in its guard, and decides what follows.

A user's middleware runs around the guard.  If a middleware skips the handler or hides its error, the attempt fails.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

from reliamq.consuming.admission import Run, gate_for
from reliamq.consuming.dead_letters import FOREIGN
from reliamq.consuming.failure_log import FailureLog
from reliamq.consuming.invoker import HandlerInvoker, Prepared
from reliamq.consuming.overflow import Overflow
from reliamq.consuming.postponed import Postponed
from reliamq.consuming.rate_limiter import RateLimitStore
from reliamq.consuming.retry import Disposition, after_crashes, after_failure, describe
from reliamq.consuming.scope import Scope
from reliamq.consuming.time_limit import MIDDLEWARE, TimeLimit
from reliamq.consuming.unknown import UnknownTypes
from reliamq.handlers import Backoff, Batch, Handler
from reliamq.runtime.clock import Clock
from reliamq.spi import (
    Ack,
    ConfigurationError,
    Delivery,
    EffectBusy,
    EffectGuard,
    Message,
    ReliamqError,
    Retry,
    Undecodable,
)
from reliamq.topics import Topic
from reliamq.topics.delay import DUE_HEADER, delay_left
from reliamq.topics.tenant import TENANT_HEADER

__all__ = ["Middleware", "Pipeline"]

Middleware = Callable[[Delivery, Callable[[], Awaitable[None]]], Awaitable[None]]
"""`async def middleware(delivery, call_next)`, which must await `call_next()` once."""

logger = logging.getLogger("reliamq.consuming")
UNHANDLED = Backoff()
OUTAGE_PAUSE = timedelta(seconds=2)
NOT_DUE = "it was published with a delay"
NO_BATCHES = "handler %s commits each message alone in spite of batch=, because middleware runs around each commit"


class Pipeline:
    """Runs the handlers that one group has for one topic, and decides what happens to each message next.

    guards: for each value of `effects=`, the object that keeps an effect from happening twice.
    providers: objects that handlers can ask for, by their types.
    note_error: is called with each error that ends an attempt, and with its message.
    note_waiting: is called whenever an outage or a rate postpones a message.
    timetable: where handlers with a rate reserve their calls.
    unknown_patience: how long messages of a type that the topic does not know wait for a newer version.
    is_foreign: whether the broker keeps the topic for another program, so that no replay may write to it.
    """

    def __init__(
        self,
        topic: Topic[Any],
        group: str,
        handlers: Sequence[Handler],
        *,
        guards: Mapping[str, EffectGuard],
        providers: Mapping[type, object],
        middleware: Sequence[Middleware] = (),
        scope: Scope | None = None,
        note_error: Callable[[Message, Exception], None] = lambda message, error: None,
        note_waiting: Callable[[], None] = lambda: None,
        timetable: RateLimitStore | None = None,
        unknown_patience: timedelta = timedelta(minutes=10),
        is_foreign: bool = False,
        clock: Clock | None = None,
    ) -> None:
        self._topic, self._group, self._middleware = topic, group, tuple(middleware)
        self._scope = scope
        self._is_wrapped = bool(self._middleware) or scope is not None
        self._log, self._note_error, self._note_waiting = FailureLog(), note_error, note_waiting
        self._reader, self._is_foreign, self._clock = topic.reader, is_foreign, clock or Clock()
        self._stations = {
            handler.message_type: HandlerInvoker(
                handler,
                guards[handler.effects],
                handler.arguments(providers),
                gate_for(handler, guards[handler.effects], timetable, self._clock),
            )
            for handler in handlers
        }
        self._batches = {
            name: batch for name, station in self._stations.items() if (batch := self._batch_of(station.handler))
        }
        self.has_batches = bool(self._batches)
        self.largest_batch = max((batch.size for batch in self._batches.values()), default=1)
        self._overflow = Overflow(self._clock)
        self.is_sensitive = topic.sensitive
        self._unknown = UnknownTypes(unknown_patience, self._clock, keep_order=topic.unknown == "wait")
        self._has_transforms = bool(topic._transforms)
        self._decoders = {handler.message_type: topic._decoder_for(handler.model) for handler in handlers}

    def _batch_of(self, handler: Handler) -> Batch | None:
        """Return how a handler's messages are gathered; None: they run singly."""
        if handler.batch is not None and self._topic._transforms:
            raise ConfigurationError(
                f"handler {handler.name} cannot use batches, because topic '{self._topic.name}' has a transform"
            )
        if handler.batch is not None and self._middleware and not handler.takes_list:
            logger.warning(NO_BATCHES, handler.name)
            return None
        return handler.batch

    @property
    def is_paused(self) -> bool:
        """True while one of the handlers pauses because of an outage."""
        return any(station.gate is not None and station.gate.is_paused for station in self._stations.values())

    def is_transactional(self, delivery: Delivery) -> bool:
        """Return whether the handler of a message has `effects="transaction"`."""
        handler = self._handler_of(self._as_dead_letter(delivery))
        return handler is not None and handler.effects == "transaction"

    def verdict_on_crashes(self, delivery: Delivery) -> Disposition | None:
        """Give a message up if it has killed its process too often, or return None if it may be tried again (C4)."""
        policy, name = self._policy_of(seen := self._as_dead_letter(delivery))
        verdict = after_crashes(seen, policy, handler=name)
        return None if verdict is None else replace(verdict, delivery=delivery)

    async def conclude(self, delivery: Delivery, limit: TimeLimit) -> Disposition:
        """Handle a message, unless it is for another group, and return what happens to it next."""
        message = delivery.message
        if message.only_group is not None and message.only_group != self._group:
            return Ack(delivery)  # it is for another group, but the broker delivers it to all
        if message.headers and (left := self._delay_left(message)):
            return Retry(delivery, left, keep_order=False, counts=False, reason=NOT_DUE)
        try:
            seen = self._as_seen(delivery)
            if self._has_transforms and seen.message.type in self._stations:
                seen = replace(seen, message=await self._topic._unwrap(seen.message))
            current = seen.message
            if current.type in self._reader.upcasts:
                current = self._reader.update(current)
            if (station := self._stations.get(current.type)) is None:
                return self._without_handler(delivery, current.type, limit)
            model = self._decoders[current.type](current)
            if self._is_wrapped or station.gate is not None:
                run = partial(station.run, model, seen, limit)
                await self._run_behind(station, seen.message.id, run, seen, limit)
            else:
                await station.run(model, seen, limit)
        except Postponed as postponed:
            return self._postponed(delivery, postponed)
        except Exception as error:
            return self.failed(delivery, error)
        except (asyncio.CancelledError, KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:  # sys.exit() in a handler must not end the process with its other messages
            return self.failed(delivery, RuntimeError(f"the handler raised {describe(error)}"))
        return Ack(delivery)

    def prepared(self, delivery: Delivery) -> Prepared | None:
        """Return a message with its model if it is for a handler that takes batches, and else None."""
        if delivery.message.only_group not in (None, self._group) or self._delay_left(delivery.message):
            return None
        with suppress(Exception):  # it runs singly then, and that attempt fails with the same error
            seen = self._as_seen(delivery)
            current = self._reader.update(seen.message)
            if (batch := self._batches.get(current.type)) is not None:
                return Prepared(self._stations[current.type], batch, seen, self._decoders[current.type](current))
        return None

    def scope_of(self, delivery: Delivery) -> Hashable:
        """Return a key that all messages of a batch must share, such as their tenant."""
        return None if self._scope is None else self._scope.key_of(delivery)

    async def run_batch(self, batch: Sequence[Prepared], limit: TimeLimit) -> bool:
        """Run a handler for several messages.  Return False if it failed, or if one of them was applied before."""
        is_applied = False

        async def run() -> None:
            nonlocal is_applied
            is_applied = await batch[0].station.run_batch(batch, limit)

        try:
            await self._run_behind(batch[0].station, None, run, batch[0].delivery, limit)
        except Postponed:  # the gate decides for each message alone how long it waits
            return False
        except (asyncio.CancelledError, KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:  # also sys.exit(), as in `conclude`
            why = describe(error).partition("\n")[0]
            logger.warning("group %s: a batch of %d messages failed; they run singly: %s", self._group, len(batch), why)
            return False
        return is_applied

    def timed_out(self, delivery: Delivery, limit: TimeLimit) -> Disposition:
        """Return what happens next to a message whose attempt took too long (C7)."""
        if limit.phase:
            return self.failed(delivery, limit.as_error())
        why = "its effect could not start, or not be committed, in time: the database, the lease store or a thread"
        logger.warning("message %s, group %s: %s", delivery.message.id, self._group, why)
        return Retry(delivery, OUTAGE_PAUSE, keep_order=True, counts=False, reason=why)

    def failed(self, delivery: Delivery, error: Exception) -> Disposition:
        """Log the error that ended an attempt, and return what happens to the message next."""
        policy, name = self._policy_of(seen := self._as_dead_letter(delivery))
        try:
            conclusion = after_failure(seen, error, policy, handler=name)
        except Exception as fault:  # for example a subclass of RetryAfter without a delay
            fault.__cause__ = error
            conclusion = after_failure(seen, fault, policy, handler=name)
        if isinstance(error, EffectBusy) and isinstance(conclusion, Retry) and TENANT_HEADER in seen.message.headers:
            conclusion = self._overflow.place(conclusion)  # the databases of other tenants may be available
        self._log.write(seen, error, conclusion)
        self._note_error(seen.message, error)
        return replace(conclusion, delivery=delivery)  # the backend gets back what it gave

    def _postponed(self, delivery: Delivery, postponed: Postponed) -> Retry:
        """Let a message wait at the broker, because of an outage or a rate."""
        self._note_waiting()
        if isinstance(postponed.__cause__, Exception):
            self._note_error(self._as_seen(delivery).message, postponed.__cause__)

        retry = Retry(delivery, postponed.delay, keep_order=True, counts=False, reason=str(postponed))
        has_other_handlers = len(self._stations) > 1
        return self._overflow.place(retry) if has_other_handlers else retry

    def _delay_left(self, message: Message) -> timedelta | None:
        return delay_left(message, self._clock.now()) if DUE_HEADER in message.headers else None

    def _as_seen(self, delivery: Delivery) -> Delivery:
        """Return a delivery as a handler sees it: with its type and id, and from this topic.  Raises Undecodable.

        Its type stays the one that was published, even if an upcast changes it, because processed ids have the type.
        """
        message = self._reader.identify(delivery.message)
        if message.topic != self._topic.name:  # it came through the return topic
            message = replace(message, topic=self._topic.name)
        return delivery if message is delivery.message else replace(delivery, message=message)

    def _as_dead_letter(self, delivery: Delivery) -> Delivery:
        """Return a delivery as its dead letter would have it: as far as it can be read, and marked if it is foreign."""
        with suppress(Undecodable):  # that is the reason of the dead letter
            delivery = self._as_seen(delivery)
        if not self._is_foreign:
            return delivery
        headers = {**delivery.message.headers, FOREIGN: "yes"}
        return replace(delivery, message=replace(delivery.message, topic=self._topic.name, headers=headers))

    def _policy_of(self, seen: Delivery) -> tuple[Backoff, str]:
        """Return the retry policy and the name of the handler for an identified message."""
        handler = self._handler_of(seen)
        return (handler.retry, handler.name) if handler else (UNHANDLED, "")

    def _handler_of(self, seen: Delivery) -> Handler | None:
        station = None
        with suppress(Undecodable):  # then no handler was chosen
            station = self._stations.get(self._reader.update(seen.message).type)
        return station.handler if station else None

    def _without_handler(self, delivery: Delivery, message_type: str, limit: TimeLimit) -> Disposition:
        """Pass over a message that the group does not want, or let one of an unknown type wait (C14).

        Raises Undecodable if it has waited long enough.
        """
        if self._topic.knows(message_type) or self._topic.unknown == "pass":
            limit.passed_over = True
            return Ack(delivery)
        if (waiting := self._unknown.wait(delivery, message_type)) is not None:
            return waiting
        why = f"the topic does not know type '{message_type}', and no newer worker came in {self._unknown.patience}"
        raise Undecodable(self._group, delivery.message.id, f"{why}; add its model, then replay the message")

    def _run_behind(
        self, station: HandlerInvoker, message: str | None, run: Run, delivery: Delivery, limit: TimeLimit
    ) -> Awaitable[None]:
        """Run the handler behind its gate and the middleware.  message: the id of its message; None for a batch."""
        if self._middleware:
            run = partial(self._run_around, run, delivery, limit)
        if station.gate is not None:
            run = partial(station.gate.run, run, message, limit)
        return run() if self._scope is None else self._scope.run(delivery, run)

    async def _run_around(self, run: Run, delivery: Delivery, limit: TimeLimit) -> None:
        """Run the handler inside the user's middleware.  run: calls the handler in its guard."""
        results: list[Exception | None] = []

        async def call() -> None:
            limit.enter()
            try:
                await run()
                results[:] = [None]
            except Exception as error:
                results[:] = [error]
                raise
            finally:
                limit.enter(MIDDLEWARE)

        call_next: Callable[[], Awaitable[None]] = call
        for middleware in reversed(self._middleware):
            call_next = partial(middleware, delivery, call_next)
        limit.enter(MIDDLEWARE)
        await call_next()
        if not results:
            raise ReliamqError("a middleware returned without awaiting call_next(), so the handler did not run")
        if results[0] is not None:
            raise results[0]  # a middleware swallowed it
