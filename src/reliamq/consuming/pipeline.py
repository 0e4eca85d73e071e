"""Handles one message: routes it to its handler, decodes it, runs the handler, and decides its disposition.

From the outside in, a call passes through: scope, admission, the user's middleware, a slot, the idempotency guard, the
handler. If a middleware skips the handler or swallows its error, the attempt fails.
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

from reliamq.consuming.admission import Run, create_admission
from reliamq.consuming.failure_log import FailureLog
from reliamq.consuming.inputs import Decoded
from reliamq.consuming.invoker import BatchItem, HandlerInvoker
from reliamq.consuming.key_check import KeyCheck
from reliamq.consuming.outage_retries import OutageRetries
from reliamq.consuming.overflow import Overflow
from reliamq.consuming.peers import Peers
from reliamq.consuming.postponed import Postponed
from reliamq.consuming.rate_limiter import RateLimitStore
from reliamq.consuming.replay import EXTERNAL_HEADER, describe_missing_handler
from reliamq.consuming.retry import Disposition, after_crashes, after_failure, describe
from reliamq.consuming.scope import Scope
from reliamq.consuming.slots import Slots
from reliamq.consuming.time_limit import MIDDLEWARE, TimeLimit
from reliamq.consuming.unknown import NON_BLOCKING_SECONDS, UnknownTypes
from reliamq.consuming.unwrapping import Unwrapper
from reliamq.handlers import Backoff, Batch, DeadLetter, Handler, RetryAfter
from reliamq.handlers.backoff import DEFAULT_RETRY
from reliamq.handlers.handler import CALL_GUARD, call_of, guard_name, models_of
from reliamq.handlers.options import effective_batch
from reliamq.parts.replays import is_dead_letter_replay, without_replay_header
from reliamq.runtime.clock import Clock
from reliamq.runtime.text import describe_duration
from reliamq.spi import Ack, Delivery, EffectBusy, EffectGuard, Message, ReliamqError, Retry, Undecodable
from reliamq.spi.messages import JSON
from reliamq.telemetry.errors import mark_safe
from reliamq.telemetry.logs import handling
from reliamq.telemetry.redaction import Redact
from reliamq.topics import Plain, Topic, type_name
from reliamq.topics.correlation import Cause, current_cause
from reliamq.topics.delay import DUE_HEADER, delay_left
from reliamq.topics.transforms import NotDeployed, Wrapper
lazy from reliamq.consuming.call_invoker import CallInvoker

__all__ = ["Middleware", "Pipeline"]

Middleware = Callable[[Delivery, Callable[[], Awaitable[None]]], Awaitable[None]]
"""`async def middleware(delivery, call_next)`, which must await `call_next()` once."""

logger = logging.getLogger("reliamq.consuming")
OUTAGE_PAUSE = timedelta(seconds=2)
PEER_WAIT_SECONDS = 2.0
NOT_DUE = "it was published with a delay"
NO_BATCHES = "handler %s commits each message alone in spite of batch=, because middleware runs around each commit"


class Pipeline:
    """Runs the handlers that one group has for one topic, and decides the disposition of each message.

    Args:
        topic: The topic.
        group: The consumer group.
        handlers: The group's handlers for the topic.
        guards: The idempotency guard for each value of `effects=`, and for `call=`.
        slots_of: Returns the slots for a handler, and those for its external call.
        providers: The values that handlers can take as parameters, by type.
        middleware: The user's middleware, outermost first.
        scope: Sets up context, such as the tenant, around each attempt.
        record_error: Called with the message and the error of each failed attempt.
        record_failure: Called with the seconds until the retry, or 0, after an error that no handler has asked for.
        record_postponement: Called whenever a message is postponed. See `Postponed`.
        rate_limits: Where handlers with a rate limit reserve their calls.
        unknown_timeout: How long messages of an unknown type wait for a newer version of the application.
        is_external: Whether the topic is external, so that a replay must not publish to it.
        clock: The application's clock.
        redact: Applied to error text before it goes to the broker.
        peers: The other workers of the group.
        waits_out_outages: Whether handlers without `retry=` wait out the outage of a dependency.
    """

    def __init__(
        self,
        topic: Topic[Any],
        group: str,
        handlers: Sequence[Handler],
        *,
        guards: Mapping[str, EffectGuard],
        slots_of: Callable[[Handler], tuple[Slots, Slots]],
        providers: Mapping[type, object],
        middleware: Sequence[Middleware] = (),
        scope: Scope | None = None,
        record_error: Callable[[Message, Exception], None] = lambda message, error: None,
        record_failure: Callable[[float], None] = lambda seconds: None,
        record_postponement: Callable[[], None] = lambda: None,
        rate_limits: RateLimitStore | None = None,
        unknown_timeout: timedelta = timedelta(minutes=10),
        is_external: bool = False,
        clock: Clock | None = None,
        redact: Redact = str,
        peers: Peers | None = None,
        waits_out_outages: bool = False,
    ) -> None:
        self.peers = peers or Peers()
        self._topic = topic
        self._reader = topic.reader
        self._codec = topic.codec
        self._group = group
        self._middleware = tuple(middleware)
        self._scope = scope
        self._is_wrapped = bool(self._middleware) or scope is not None
        self._record_error = record_error
        self._record_failure = record_failure
        self._record_postponement = record_postponement
        self._is_external = is_external
        self._clock = clock or Clock()
        self._redact = redact

        self._log = FailureLog()
        self._overflow = Overflow(self._clock)
        self._outage_retries = OutageRetries(self._clock, redact) if waits_out_outages else None
        self._unknown = UnknownTypes(unknown_timeout, self._clock, keep_order=topic.unknown == "wait")
        self._unknown_formats = UnknownTypes(unknown_timeout, self._clock, keep_order=True)
        self._unwrapper = Unwrapper(topic, group) if topic.codec.needs_unwrap else None
        self._last_upcast_types: dict[str, str] = {}  # by stored type; predicts the handler of a wrapped message
        self.key_check = KeyCheck(topic, self.peers.report_other_key)
        self._decoders = {
            handler.message_type: self.key_check.wrap(handler.model, _decoder_for(topic, handler.model))
            for handler in handlers
        }

        self._invokers: dict[str, HandlerInvoker] = {}
        self._batches: dict[str, Batch] = {}
        self.batch_sizes: dict[str, int] = {}  # by the first type of each handler
        for handler in handlers:
            if handler.message_type in self._invokers:  # the members of a union share the first member's invoker
                continue

            guard = guards[guard_name(handler)]
            admission = create_admission(handler, guard, rate_limits, self._clock)
            slots, call_slots = slots_of(handler)
            if (call := call_of(handler)) is None:
                invoker = HandlerInvoker(handler, guard, handler.arguments(providers), admission, slots)
            else:
                invoker = CallInvoker(handler, call, guard, guards[CALL_GUARD], providers, admission, slots, call_slots)

            message_types = [type_name(model) for model in models_of(handler)]
            self._invokers |= dict.fromkeys(message_types, invoker)
            if (batch := self._batch_of(handler)) is not None:
                self._batches |= dict.fromkeys(message_types, batch)
                self.batch_sizes[handler.message_type] = batch.size

        self.largest_batch = max(self.batch_sizes.values(), default=1)
        self.shortest_timeout = min((handler.timeout.total_seconds() for handler in handlers), default=0.0)
        self.is_sensitive = topic.sensitive or any(handler._is_sensitive for handler in handlers)
        self.has_downloads = topic.codec.has_downloads

    def _batch_of(self, handler: Handler) -> Batch | None:
        """Return how a handler's messages are batched, or None if they run one at a time."""
        if handler.batch is not None and self._middleware and not handler.takes_list:
            logger.warning(NO_BATCHES, handler.name)
            return None
        return None if handler.batch is None else effective_batch(handler.batch, has_rate=handler.rate is not None)

    @property
    def is_paused(self) -> bool:
        """True while the circuit breaker of any handler holds messages back."""
        return any(invoker.admission is not None and invoker.admission.is_paused for invoker in self._invokers.values())

    def is_transactional(self, delivery: Delivery) -> bool:
        """Return whether the handler of a message has all its effects in a transaction."""
        seen = self._as_dead_letter(delivery)
        if self._is_handler_hidden(seen.message):
            return all(_is_transactional(invoker.handler) for invoker in self._invokers.values())

        handler = self._handler_of(seen)
        return handler is not None and _is_transactional(handler)

    def download_size(self, delivery: Delivery) -> int:
        """Return how many bytes `run` would download for a message."""
        message = delivery.message
        is_skipped = message.only_group not in (None, self._group) or self._delay_left(message)
        return 0 if is_skipped or not self._may_have_handler(message) else self._codec.download_size(message)

    def check_crashes(self, delivery: Delivery) -> Disposition | None:
        """Dead-letter a message that has crashed its process too often, or return None if it may be retried (C4)."""
        seen = self._as_dead_letter(delivery)
        policy, name = self._policy_of(seen)
        dead_lettered = after_crashes(seen, policy, handler=name)
        return None if dead_lettered is None else replace(dead_lettered, delivery=delivery)

    async def run(self, delivery: Delivery, limit: TimeLimit) -> Disposition:
        """Handle a message, unless it is addressed to another group, and return its disposition."""
        message = delivery.message
        if message.only_group is not None and message.only_group != self._group:
            return Ack(delivery)  # the broker delivers it to every group
        if message.headers and (remaining := self._delay_left(message)):
            return Retry(delivery, remaining, keep_order=False, counts=False, reason=NOT_DUE)

        cause = Cause(message)
        current_cause.set(cause)

        try:
            if self._unwrapper is not None and not message.type and isinstance(self._topic.foreign, Plain):
                await self._unwrapper.unwrap(delivery)  # a replay whose schema was unknown, which its type needs

            seen = self._as_seen(delivery)
            if seen is not delivery:  # the id and the headers of a structured CloudEvent are in its body
                cause.message = seen.message
                handling.set(seen)
            if self._unwrapper is not None and self._may_have_handler(seen.message):
                try:
                    seen = await self._unwrapper.unwrap(seen)
                except NotDeployed as error:
                    if (retry := self._unknown_formats.wait(delivery, error.missing)) is None:
                        raise
                    return retry
                limit.enter()

            current = seen.message
            if current.content_type != JSON:
                wrapper = self._codec.missing_wrapper(current)
                if wrapper is not None and self._may_have_handler(current):
                    return self._on_missing_wrapper(delivery, wrapper)
            if current.type in self._reader.upcasts:
                current = self._upcast(current)
                limit.upcast_type = current.type
            if (invoker := self._invokers.get(current.type)) is None:
                if await self.peers.handle(seen.message.type, current.type):
                    return self._leave_to_peers(delivery, current.type)
                return self._on_no_handler(delivery, seen.message.type, current.type, limit)
            model = Decoded(self._decoders[current.type], current)
            if seen.failures + seen.crashes >= invoker.retries:
                seen = _as_last_attempt(seen)

            if self._is_wrapped or invoker.admission is not None:
                run = partial(invoker.run, model, seen, limit)
                await self._run_wrapped(invoker, seen.message.id, run, seen, limit)
            else:
                await invoker.run(model, seen, limit)
        except Postponed as postponed:
            return self._on_postponed(delivery, postponed)
        except Exception as error:
            return self.on_error(delivery, error, limit)
        except asyncio.CancelledError, KeyboardInterrupt, GeneratorExit:
            raise
        except BaseException as error:  # sys.exit() in a handler must not end the process and its other attempts
            return self.on_error(delivery, RuntimeError(f"the handler raised {describe(error)}"), limit)
        finally:
            cause.message = None
        return Ack(delivery)

    def to_batch_item(self, delivery: Delivery) -> BatchItem | None:
        """Decode a message if its handler takes batches, or else return None. `run_batch` decodes a wrapped one."""
        if delivery.message.only_group not in (None, self._group) or self._delay_left(delivery.message):
            return None

        with suppress(Exception):  # the message then runs on its own, and that attempt fails with the same error
            seen = self._as_seen(delivery)
            if self._unwrapper is not None:
                return self._to_wrapped_item(seen)
            if seen.message.content_type != JSON and self._codec.missing_wrapper(seen.message):
                return None

            current = self._reader.update(seen.message)
            if (batch := self._batches.get(current.type)) is not None:
                return BatchItem(
                    self._invokers[current.type], batch, seen, Decoded(self._decoders[current.type], current)
                )
        return None

    def _to_wrapped_item(self, seen: Delivery) -> BatchItem | None:
        message_type = self._predict_type(seen.message)
        if (batch := self._batches.get(message_type)) is None:
            return None
        return BatchItem(self._invokers[message_type], batch, seen, None, self._codec.download_size(seen.message))

    async def _decode_batch(self, unwrapper: Unwrapper, batch: Sequence[BatchItem]) -> list[BatchItem] | None:
        """Unwrap and decode the messages of a batch. Return None if one of them is not for the batch's handler."""
        decoded = []
        for item, seen in zip(batch, await unwrapper.unwrap_all([item.delivery for item in batch]), strict=True):
            if seen.message.content_type != JSON and self._codec.missing_wrapper(seen.message):
                return None

            current = self._upcast(seen.message) if seen.message.type in self._reader.upcasts else seen.message
            if self._invokers.get(current.type) is not item.invoker:
                return None
            decoded.append(BatchItem(item.invoker, item.batch, seen, Decoded(self._decoders[current.type], current)))
        return decoded

    def scope_of(self, delivery: Delivery) -> Hashable:
        """Return a key that all messages of a batch must share, such as their tenant."""
        return None if self._scope is None else self._scope.key_of(delivery)

    async def run_batch(self, batch: Sequence[BatchItem], limit: TimeLimit) -> bool:
        """Run a handler for several messages. Return False if it failed, or if one of them is a duplicate."""
        invoker = batch[0].invoker
        is_applied = False

        async def run() -> None:
            nonlocal is_applied
            is_applied = await invoker.run_batch(batch, limit)

        try:
            if self._unwrapper is not None:
                if (decoded := await self._decode_batch(self._unwrapper, batch)) is None:
                    return False
                batch = decoded
                limit.enter()

            await self._run_wrapped(invoker, None, run, batch[0].delivery, limit)
        except Postponed, NotDeployed:  # the delay is then decided for each message separately
            return False
        except asyncio.CancelledError, KeyboardInterrupt, GeneratorExit:
            raise
        except BaseException as error:  # includes sys.exit(), as for a single message
            self._log.write_batch(self._group, len(batch), error)
            return False
        return is_applied

    def on_timeout(self, delivery: Delivery, limit: TimeLimit) -> Disposition:
        """Return the disposition of a message whose attempt timed out (C7)."""
        if limit.phase:
            return self.on_error(delivery, limit.as_error(), limit)

        reason = "timed out waiting for the database, the lease store or a thread, before or after the handler"
        if self._unwrapper is not None and not limit.handler_ran:
            reason = "timed out before the handler, waiting for the body, its schema, the database, a lease or a thread"
        logger.warning("message %s, group %s: %s", delivery.message.id, self._group, reason)
        return Retry(delivery, OUTAGE_PAUSE, keep_order=True, counts=False, reason=reason)

    def on_error(self, delivery: Delivery, error: Exception, limit: TimeLimit) -> Disposition:
        """Log the error that ended an attempt, and return the disposition of the message."""
        seen = self._as_dead_letter(delivery)
        policy, name = self._policy_of(seen, limit.upcast_type)

        try:
            outage_retry = self._wait_out_outage(seen, error, limit)
            disposition = outage_retry or after_failure(seen, error, policy, handler=name, redact=self._redact)
        except Exception as secondary:  # for example, a subclass of RetryAfter without a delay
            secondary.__cause__ = error
            disposition = after_failure(seen, secondary, policy, handler=name, redact=self._redact)

        if isinstance(error, EffectBusy) and isinstance(disposition, Retry) and self.scope_of(seen) is not None:
            disposition = self._overflow.place(disposition)  # the databases of other scopes may be available

        self._log.write(seen, error, disposition)
        self._record_error(seen.message, error)
        if not isinstance(error, DeadLetter | RetryAfter | EffectBusy | Undecodable):
            self._record_failure(disposition.delay.total_seconds() if isinstance(disposition, Retry) else 0.0)
        return replace(disposition, delivery=delivery)  # the backend must get its own delivery back

    def _wait_out_outage(self, seen: Delivery, error: Exception, limit: TimeLimit) -> Retry | None:
        """Return a retry that uses no attempt if a dependency is down. The handler's own timeout is no sign of that."""
        handler = self._handler_of(seen, limit.upcast_type)
        if self._outage_retries is None or handler is None or limit.expired:
            return None

        retry = self._outage_retries.retry(seen, error, handler)
        return None if retry is None else self._overflow.place(retry)

    def _on_postponed(self, delivery: Delivery, postponed: Postponed) -> Retry:
        """Send a message back to the broker to wait for a circuit breaker, a rate limit or the end of an outage."""
        self._record_postponement()
        reason = str(postponed)
        if isinstance(postponed.__cause__, Exception):
            reason = self._redact(reason)
            self._record_error(self._as_dead_letter(delivery).message, postponed.__cause__)

        retry = Retry(delivery, postponed.delay, keep_order=postponed.keep_order, counts=False, reason=reason)
        has_other_handlers = len(set(self._invokers.values())) > 1
        return self._overflow.place(retry) if has_other_handlers or not retry.keep_order else retry

    def _delay_left(self, message: Message) -> timedelta | None:
        return delay_left(message, self._clock.now()) if DUE_HEADER in message.headers else None

    def _as_seen(self, delivery: Delivery) -> Delivery:
        """Return a delivery as a handler sees it: with its type and id, and from this topic. Raises Undecodable.

        The type stays the published one, even if an upcast changes it, because it is part of the processed id.
        """
        message = self._reader.identify(delivery.message)
        if message.topic != self._topic.name:  # it came through the return topic
            message = replace(message, topic=self._topic.name)
        if message.only_group is not None:
            message = without_replay_header(message)
        return delivery if message is delivery.message else replace(delivery, message=message)

    def _as_dead_letter(self, delivery: Delivery) -> Delivery:
        """Return a delivery as its dead letter would store it: identified if possible, and flagged if external."""
        with suppress(Undecodable):  # that error becomes the reason of the dead letter
            delivery = self._as_seen(delivery)
        if not self._is_external:
            return delivery

        headers = {**delivery.message.headers, EXTERNAL_HEADER: "yes"}
        return replace(delivery, message=replace(delivery.message, topic=self._topic.name, headers=headers))

    def _policy_of(self, seen: Delivery, upcast_type: str = "") -> tuple[Backoff, str]:
        """Return the retry policy and the handler name for an identified message."""
        if (handler := self._handler_of(seen, upcast_type)) is not None:
            return handler.retry, handler.name
        if self._is_handler_hidden(seen.message):  # no handler's messages may get fewer attempts than it allows
            return max(self._invokers.values(), key=lambda invoker: invoker.retries).handler.retry, ""
        return DEFAULT_RETRY, ""

    def _handler_of(self, seen: Delivery, upcast_type: str = "") -> Handler | None:
        if (invoker := self._invokers.get(upcast_type)) is not None:
            return invoker.handler

        if self._unwrapper is not None:
            invoker = self._invokers.get(self._predict_type(seen.message))
        else:
            with suppress(Undecodable):  # then no handler was chosen
                invoker = self._invokers.get(self._reader.update(seen.message).type)
        return invoker.handler if invoker else None

    def _may_have_handler(self, message: Message) -> bool:
        return message.type in self._invokers or message.type in self._reader.upcasts

    def _is_handler_hidden(self, message: Message) -> bool:
        """Return whether an upcast chooses the handler, from a body that must be unwrapped first."""
        return self._unwrapper is not None and message.type in self._reader.upcasts

    def _predict_type(self, message: Message) -> str:
        """Return the type that a wrapped message probably has after its upcasts."""
        return self._last_upcast_types.get(message.type, message.type)

    def _upcast(self, message: Message) -> Message:
        current = self._reader.update(message)
        self._last_upcast_types[message.type] = current.type
        return current

    def _on_missing_wrapper(self, delivery: Delivery, wrapper: Wrapper) -> Retry:
        """Postpone a message until a worker is deployed whose topic has the option that can read its body.

        Raises:
            Undecodable: No such worker came in time.
        """
        if (retry := self._unknown_formats.wait(delivery, f"the option '{wrapper.option}'")) is not None:
            return retry

        reason = f"{wrapper.advice}, then replay the message"
        error = Undecodable(self._group, delivery.message.id, reason)
        mark_safe(error)
        raise error

    def _leave_to_peers(self, delivery: Delivery, message_type: str) -> Retry:
        """Postpone a message until its partition belongs to a worker that handles it (C14)."""
        self._record_postponement()  # a rolling deploy continues only while its workers are ready

        is_blocking = self._topic.knows(message_type) or self._topic.unknown != "give way"
        delay = timedelta(seconds=PEER_WAIT_SECONDS if is_blocking else NON_BLOCKING_SECONDS)
        reason = f"only other workers of the group handle type '{message_type}'"
        return self._overflow.place(Retry(delivery, delay, keep_order=is_blocking, counts=False, reason=reason))

    def _on_no_handler(
        self, delivery: Delivery, published_type: str, message_type: str, limit: TimeLimit
    ) -> Disposition:
        """Skip a message that the group does not handle, or postpone one of an unknown type (C14).

        Raises:
            Postponed: The only worker with a handler may be restarting. No other message waits for it (C17).
            Undecodable: The type has been unknown for too long, or the message is a replay, which skipping would lose.
        """
        if self._topic.knows(message_type) or self._topic.unknown == "pass":
            if self.peers.may_be_restarting(published_type, message_type):
                reason = f"the last worker that handled type '{message_type}' has just stopped"
                raise Postponed(NON_BLOCKING_SECONDS, reason, keep_order=False)

            if is_dead_letter_replay(delivery.message):
                error = Undecodable(
                    self._group, delivery.message.id, describe_missing_handler(self._group, message_type)
                )
                mark_safe(error)
                raise error

            limit.has_no_handler = True
            return Ack(delivery)
        if (retry := self._unknown.wait(delivery, f"type '{message_type}'")) is not None:
            return retry

        waited = describe_duration(self._unknown.timeout)
        reason = f"the topic does not know type '{message_type}', and no newer worker came in {waited}"
        raise Undecodable(self._group, delivery.message.id, f"{reason}; add its model, then replay the message")

    def _run_wrapped(
        self, invoker: HandlerInvoker, message_id: str | None, run: Run, delivery: Delivery, limit: TimeLimit
    ) -> Awaitable[None]:
        """Await `run` inside the scope, the admission control and the middleware. `message_id` is None for a batch."""
        if self._middleware:
            run = partial(self._run_middleware, run, delivery, limit)
        if invoker.admission is not None:
            run = partial(invoker.admission.run, run, message_id, limit)
        return run() if self._scope is None else self._scope.run(delivery, run)

    async def _run_middleware(self, run: Run, delivery: Delivery, limit: TimeLimit) -> None:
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


def _decoder_for(topic: Topic[Any], model: type[Any]) -> Callable[[Message], Any]:
    """Return the function that reads `model` from an identified message whose upcasts have been applied."""
    message_type = topic.reader.by_model[model]
    if topic.reader.by_type[message_type.name] is message_type and message_type.name not in topic.reader.upcasts:
        return topic.decode  # a subclass may override it
    return partial(topic.reader.read, model=model)


def _is_transactional(handler: Handler) -> bool:
    return handler.effects == "transaction" and call_of(handler) is None


def _as_last_attempt(seen: Delivery) -> Delivery:
    # `replace` takes several times as long, and with `Backoff(attempts=1)` this runs for every message
    return Delivery(
        seen.message, seen.group, seen.position, seen.receipt, seen.failures, seen.crashes, seen.redelivered, True
    )
