"""The part of an application that users call at import time. It reads no settings."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import replace
from datetime import timedelta
from typing import Any, Never, Unpack, overload
from zoneinfo import ZoneInfo

from reliamq.app.features import Features
from reliamq.app.options import explaining_missing_effects
from reliamq.app.registry import Registry
from reliamq.app.router import Router
from reliamq.handlers import Backoff, Batch, CircuitBreaker, Effects, Handler, RateLimit
from reliamq.handlers.backoff import DEFAULT_RETRY
from reliamq.handlers.handler import HandlerFactory
from reliamq.handlers.options import DEFAULT_CONCURRENCY, DEFAULT_TIMEOUT
from reliamq.schedules import Missed, Schedule, Times
from reliamq.spi import DeadLetterRecord, Durability, GroupSpec
from reliamq.spi.arguments import need
from reliamq.topics import DEFAULT_MAX_MESSAGE_BYTES, DEFAULT_RETENTION, CloudEvents, Plain, Topic, Unknown
from reliamq.topics.options import ClaimCheckOption, EncryptionOption, SerializerOption
from reliamq.topics.serializer import Serializer
from reliamq.topics.typed import Key, TopicOptions
lazy from reliamq.consuming import Middleware
lazy from reliamq.consuming.callbacks import check_redactor
lazy from reliamq.consuming.dead_letter_hooks import DeadLetterHook

__all__ = ["Declarations"]

type Entered[T] = AbstractAsyncContextManager[T] | AbstractContextManager[T]
type Provided[T] = T | Entered[T] | Callable[..., T | Awaitable[T] | Entered[T]]


class Declarations(ABC):
    """Registers the topics, handlers, schedules, provided values and middleware of a `reliamq.Reliamq`."""

    _features: Features

    def __init__(self, handler_factory: HandlerFactory) -> None:
        self._handler_factory = handler_factory
        self._registry = Registry()

    @abstractmethod
    def _bind(self, topic: Topic[Any]) -> None:
        """Let a topic publish through this application."""

    @property
    def topics(self) -> Mapping[str, Topic[Any]]:
        """The application's topics by name."""
        return self._registry.topics

    @property
    def handlers(self) -> Sequence[Handler]:
        """The application's handlers."""
        return self._registry.all_handlers()

    @property
    def schedules(self) -> Mapping[str, Schedule]:
        """The application's schedules by topic name."""
        return self._registry.schedules

    @property
    def provided(self) -> Sequence[type]:
        """The types that were registered with `provide`."""
        return list(self._registry.providers)

    # The overloads are for type checkers; see reliamq.topics.typed
    @overload
    def topic[A, B](
        self, name: str, a: type[A], b: type[B], /, *, key: Key[A | B] | None = None, **rest: Unpack[TopicOptions]
    ) -> Topic[A | B]: ...
    @overload
    def topic[A, B, C](
        self,
        name: str,
        a: type[A],
        b: type[B],
        c: type[C],
        /,
        *,
        key: Key[A | B | C] | None = None,
        **rest: Unpack[TopicOptions],
    ) -> Topic[A | B | C]: ...
    @overload
    def topic[A, B, C, D](
        self,
        name: str,
        a: type[A],
        b: type[B],
        c: type[C],
        d: type[D],
        /,
        *,
        key: Key[A | B | C | D] | None = None,
        **rest: Unpack[TopicOptions],
    ) -> Topic[A | B | C | D]: ...
    @overload
    def topic[A, B, C, D, E](
        self,
        name: str,
        a: type[A],
        b: type[B],
        c: type[C],
        d: type[D],
        e: type[E],
        /,
        *,
        key: Key[A | B | C | D | E] | None = None,
        **rest: Unpack[TopicOptions],
    ) -> Topic[A | B | C | D | E]: ...
    @overload
    def topic[M](
        self, name: str, *models: type[M], key: Key[M] | None = None, **rest: Unpack[TopicOptions]
    ) -> Topic[M]: ...

    def topic(
        self,
        name: str,
        *models: type[Any],
        key: Key[Any] | None = None,
        groups: Sequence[str | GroupSpec] = (),
        durability: Durability | str | None = None,
        retention: timedelta = DEFAULT_RETENTION,
        max_message_bytes: int = DEFAULT_MAX_MESSAGE_BYTES,
        external: CloudEvents | Plain | None = None,
        unknown: Unknown = "wait",
        broker: str | None = None,
        partitions: int | None = None,
        sensitive: bool = False,
        serializer: SerializerOption | Serializer | None = None,
        encryption: EncryptionOption | None = None,
        claim_check: ClaimCheckOption | None = None,
        foreign: CloudEvents | Plain | None = None,
    ) -> Topic[Any]:
        """Create a topic and add it to this application. The parameters are those of `reliamq.topics.Topic`."""
        topic = Topic(
            name,
            *models,
            key=key,
            groups=groups,
            durability=durability,
            retention=retention,
            max_message_bytes=max_message_bytes,
            source=None,
            external=external,
            unknown=unknown,
            broker=broker,
            partitions=partitions,
            sensitive=sensitive,
            serializer=serializer,
            encryption=encryption,
            claim_check=claim_check,
            foreign=foreign,
        )
        self.include(topic)
        return topic

    def include(self, *topics: Topic[Any]) -> None:
        """Add topics that were created with `Topic(...)`, in modules that do not import the application."""
        self._registry.include(*topics)
        for topic in topics:
            self._bind(topic)
            self._features.include_topic(topic)

    def _add_handler(self, handler: Handler) -> None:
        self.include(handler.topic)
        self._registry.add(handler)

    def include_router(self, router: Router) -> None:
        """Add the handlers and schedules of a router, and their topics. Call `provide` first.

        Raises:
            HandlerSignatureError: One of its functions cannot be a handler.
            ConfigurationError: An option is invalid.
            DuplicateHandler: A group already has a handler for one of its message types.
        """
        need(isinstance(router, Router), "include_router: router", "a Router", router)
        router._register_with(self)

    @explaining_missing_effects
    def handler[**P, R](
        self,
        topic: Topic[Any],
        *,
        group: str,
        effects: Effects,
        concurrency: int = DEFAULT_CONCURRENCY,
        timeout: timedelta = DEFAULT_TIMEOUT,
        retry: Backoff | None = None,
        batch: Batch | None = None,
        outage: CircuitBreaker | None = None,
        rate: RateLimit | None = None,
        call: Callable[..., object] | None = None,
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        """Register the decorated function as a group's handler, and return it unchanged.

        The function takes one of the topic's models, or a union of them.

        Args:
            topic: The topic to consume.
            group: The consumer group. Each group receives every message, and its workers divide them up.
            effects: Where the handler's effects are, which decides how duplicates are prevented (I1–I3).
                `"transaction"`: in the database, where they commit together with the processed id.
                `"lease"`: outside the database; a lease excludes other workers, and a fencing token identifies the
                latest attempt. `"repeatable"`: anywhere, because the handler is idempotent.
            concurrency: How many messages one process handles at once. Messages with the same key are handled in order
                (C3). If the group has several handlers for the topic, the largest value applies to all of them
                together. Fewer run while all 15 database connections (SQLite: 1) or all 64 threads are in use.
            timeout: How long the function may take (C7). A plain `def` runs in a thread, which cannot be stopped: it
                may overlap with the next message of its key, and with `"repeatable"` also with the next attempt.
            retry: When a failed message is retried, and when it is dead-lettered (C6). The default is `Backoff()`,
                and with the production profile it also waits out a dependency's outage of up to an hour.
            batch: How many messages a function receives that takes a list of models; the default is `Batch()`. A
                function that takes one model, with `"transaction"`, is called for this many messages per commit.
            outage: A circuit breaker, which pauses the handler on errors that mean another system is down.
            rate: A rate limit on calls of the function, across all workers.
            call: A function that calls an external system before the handler's transaction begins (I6). It runs under
                a lease, and takes its parameters by type, except a session. The handler receives the result in the
                parameter that has the function's return annotation. `timeout` applies to each of the two functions.
                Needs `effects="transaction"`, and excludes batches.

        Raises:
            HandlerSignatureError: The function cannot be a handler, for example because a parameter cannot be filled.
            ConfigurationError: An option is invalid.
            DuplicateHandler: The group already has a handler for one of its message types.
        """
        self.include(topic)

        def register(function: Callable[P, R]) -> Callable[P, R]:
            handler = self._handler_factory.create(
                function,
                topic=topic,
                group=group,
                effects=effects,
                concurrency=concurrency,
                timeout=timeout,
                retry=DEFAULT_RETRY if retry is None else retry,
                provided=list(self._registry.providers),
                batch=batch,
                outage=outage,
                rate=rate,
                call=call,
                factories=self._registry.factories,
            )
            self._add_handler(handler)
            return function

        return register

    def every[**P, R](
        self,
        expression: str,
        *,
        zone: str | ZoneInfo = "UTC",
        missed: Missed = "latest",
        name: str | None = None,
        effects: Effects | None = None,
        timeout: timedelta = DEFAULT_TIMEOUT,
        retry: Backoff | None = None,
        broker: str | None = None,
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        """Run the decorated function on a cron schedule, in one of the workers, and return it unchanged.

        Each run is a message that goes through the outbox, so a relay must be running. The function may take the
        `reliamq.ScheduledRun`, and anything else that a handler may take.

        Args:
            expression: Minute, hour, day, month and weekday, such as `"0 3 * * *"`. An optional sixth field in front
                is the second.
            zone: The time zone of the expression, such as `"Europe/Berlin"`. The database's clock is used (O8).
            missed: Which runs to catch up on if they were due during a slow run, a pause or an outage: the
                `"latest"`, `"all"`, or with `"skip"` none that is more than a minute late.
            name: The topic and the group are named `schedule.NAME`. The default is the function's name.
            effects: The default is `"transaction"` if the function takes a session or connection, else `"lease"`.
            timeout: See `handler`.
            retry: See `handler`.
            broker: See `topic`.

        Raises:
            ConfigurationError: An option is invalid, or the name is taken.
            HandlerSignatureError: The function cannot be a handler.
        """
        times = Times(expression, zone)

        def register(function: Callable[P, R]) -> Callable[P, R]:
            self._features.schedules.add(
                function,
                times,
                missed=missed,
                name=name,
                effects=effects,
                timeout=timeout,
                retry=retry,
                broker=broker,
                provided=self.provided,
                factories=self._registry.factories,
            )
            return function

        return register

    def provide[T](self, kind: type[T] | type[Never], value: Provided[T], *, replace: bool = False) -> None:  # noqa: PYI055
        """Inject a value into every handler parameter of a type. Call this before you register such handlers.

        A function or class with required parameters builds the value for each attempt, inside the handler's transaction
        and timeout. Its parameters are filled by type, like the handler's. It runs where the handler runs: in the event
        loop, or in the thread of a plain `def`. With `@contextmanager` or `@asynccontextmanager`, its exit code runs
        before the commit, and cannot suppress an exception.

        A function with any other decorator, or a Pydantic class, is called once without arguments, because it may
        supply them itself. A result that is already an instance of `kind` is not entered as a context manager.

        Args:
            kind: The type of the parameters.
            value: An instance of that type, or a sync or async function that creates one when a worker starts. It may
                also be a sync or async context manager, which a worker enters at startup and exits at shutdown.
            replace: Replace an earlier value, for workers that start from now on.

        Raises:
            ConfigurationError: The type is already provided, and `replace` is False.
            HandlerSignatureError: A registered handler cannot fill the parameters of the replacement.
        """
        # Without the union, mypy would refuse an abstract class or a protocol as `kind`
        self._registry.provide(kind, value, replace=replace)

    def middleware(self, middleware: Middleware) -> Middleware:
        """Run `async def middleware(delivery, call_next)` around every attempt to handle a message.

        It must await `call_next()` once, to run the next middleware or the handler. The first one is the outermost.
        """
        self._registry.add_middleware(middleware)
        return middleware

    def on_dead_letter[HookT: Callable[[DeadLetterRecord], object]](self, function: HookT) -> HookT:
        """Call the decorated function with the `DeadLetterRecord` of each message that a worker dead-letters.

        The call is made after the dead letter is stored and before the message is acknowledged. If the worker dies in
        between, the message is redelivered. It then either succeeds, or is dead-lettered again with another call. So
        the function is called at least once for each message that ends as a dead letter, and must be idempotent.

        A call that raises or takes longer than 30 seconds is logged as an error, and is not retried. A plain `def` runs
        in a thread. Several functions are called in the order of registration.

        Raises:
            ConfigurationError: The function does not take exactly one argument, or is a generator.
        """
        hook = DeadLetterHook.of(function)
        for wrap in self._handler_factory.wrappers:  # Django manages its connections as it does for a handler
            hook = replace(hook, call=wrap(hook.call, "repeatable"))

        self._registry.dead_letter_hooks.append(hook)
        return function

    def redact_errors[RedactT: Callable[[str], str]](self, function: RedactT) -> RedactT:
        """Pass error text through the decorated function before it is stored, and store the result instead.

        This covers the reason and the traceback of a dead letter, the reason of a retry, and the error of an outbox
        row. Logs and error trackers get the original text. If the function raises or does not return a string, a
        placeholder is stored. It runs in the event loop, so it must not block. Several functions are applied in the
        order of registration.

        Raises:
            ConfigurationError: The function is not a plain `def` that takes exactly one argument.
        """
        check_redactor(function)
        self._registry.redactors.append(function)
        return function
