"""The test's interface to the harness: publish, wait for handlers, advance the clock, and inspect the results."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any, TypedDict, Unpack

from sqlalchemy import MetaData

from reliamq.app import Reliamq
from reliamq.spi import ConfigurationError, Confirmation, DeadLetterRecord, Message, ReliamqError, Retry
from reliamq.spi.arguments import check_time, need
from reliamq.spi.messages import NO_HEADERS
from reliamq.testing.staging._tenants import TenantOutboxes
from reliamq.testing.staging.broker import StagedBackend
from reliamq.testing.staging.clock import StageClock, check_time_runs
from reliamq.testing.staging.ledger import Ledger, Unfinished
from reliamq.testing.staging.outbox import StagedOutbox
from reliamq.testing.staging.published import Published
from reliamq.testing.staging.shared import Service, is_retry_of
from reliamq.testing.staging.surroundings import StagedSurroundings
from reliamq.testing.staging.worker import StagedWorker
from reliamq.topics import Topic

__all__ = ["Stage"]

AddApplication = Callable[[Reliamq, MetaData | None, bool], Awaitable["Stage"]]
MAX_CLOCK_STEPS = 1000
MAX_REPORTED_MESSAGES = 5


class Length(TypedDict, total=False):
    days: float
    hours: float
    minutes: float
    seconds: float


class Stage:
    """The test harness around a running application. Create it with `reliamq.testing.run`.

    Handlers start at the first call of `settled` or `advance`. The outbox is relayed only during these calls.

    Attributes:
        app: The application, which is open.
        patience: The timeout, in real time, for which those calls wait for handlers.
    """

    def __init__(
        self,
        app: Reliamq,
        surroundings: StagedSurroundings,
        backend: StagedBackend,
        clock: StageClock,
        ledger: Ledger,
        worker: StagedWorker,
        outbox: StagedOutbox | TenantOutboxes | None,
        *,
        services: Sequence[Service] = (),
        add: AddApplication | None = None,
    ) -> None:
        self.app = app
        self.patience = timedelta(seconds=60 if backend.capabilities.networked else 30)
        self._clock = clock
        self._ledger = ledger
        # The list grows when an application is added
        self._services = services or [Service(surroundings, backend, worker, outbox, Published(app, ledger))]
        self._add = add
        self._service = next(service for service in self._services if service.worker is worker)

    # --- setup -----------------------------------------------------------------------------------------------------

    async def add(self, app: Reliamq, *, metadata: MetaData | None = None) -> Stage:
        """Run another application on the same broker and clock, with its own database, until the test ends.

        `settled` and `advance` of either harness then drive both applications.

        Args:
            app: The other application, which must be closed.
            metadata: Its own tables, which are created in its database.

        Returns:
            The harness of the other application. It starts with the same `deliver_twice` as this one.

        Raises:
            ConfigurationError: A message was already published, or both applications consume a topic as the same group.
        """
        if self._add is None:
            raise ConfigurationError("only a harness from reliamq.testing.run or fixture can add an application")
        return await self._add(app, metadata, self.deliver_twice)

    def replace(self, kind: type, value: object) -> None:
        """Override a dependency that was registered with `app.provide`.

        Args:
            kind: The provided type.
            value: What handlers receive instead. It may be of any class.

        Raises:
            ConfigurationError: The application does not provide this type.
        """
        names = [provided.__name__ for provided in self.app.provided]
        need(kind in self.app.provided, "replace: kind", f"a type that the application provides, {names}", kind)
        self._service.environment.replaced[kind] = value
        self._service.worker.is_outdated = True

    @property
    def deliver_twice(self) -> bool:
        """Whether each message is delivered again after its handler has succeeded. A test may set it."""
        return self._service.environment.delivers_twice

    @deliver_twice.setter
    def deliver_twice(self, twice: bool) -> None:
        self._service.environment.delivers_twice = twice

    # --- actions ---------------------------------------------------------------------------------------------------

    async def publish[M](
        self,
        topic: Topic[M],
        model: M,
        *,
        id: str | None = None,
        headers: Mapping[str, str] = NO_HEADERS,
        tenant: str | None = None,
    ) -> Confirmation:
        """Publish a message as an external producer would. See `reliamq.Topic.publish`."""
        check_topic(self.app, topic)
        check_time_runs()
        confirmation = await topic.publish(model, id=id, headers=headers, tenant=tenant)
        await self._unwrap_published()
        return confirmation

    async def settled(self) -> None:
        """Relay the outbox and run handlers until every message is acknowledged, dead-lettered or not yet due.

        An error that stops the worker is raised here.

        Raises:
            TimeoutError: Messages are still pending after `patience`. The error names them.
        """
        check_time_runs()
        for service in self._services:
            await service.worker.start()

        try:
            async with asyncio.timeout(self.patience.total_seconds()) as limit:
                while await self._run_round():
                    pass
        except TimeoutError:
            if not limit.expired():
                raise
            raise TimeoutError(self._describe_pending()) from None

        await self._unwrap_published()

    async def _unwrap_published(self) -> None:
        for service in self._services:
            await service.published.unwrap()

    async def _run_round(self) -> bool:
        """Wait for the handlers, and then relay the outbox. Return whether there may be more work."""
        while self._ledger.busy():
            self._check_workers()
            self._ledger.changed.clear()
            await self._ledger.changed.wait()
        self._check_workers()

        has_sent = False
        for service in self._services:
            if service.outbox is not None and await service.outbox.send(service.environment.registry):
                has_sent = True

        return has_sent or bool(self._ledger.busy())

    async def _stop_workers(self) -> None:
        for service in self._services:
            await service.worker.aclose()

    def _check_workers(self) -> None:
        for service in self._services:
            service.worker.check()

    @property
    def _outboxes(self) -> list[StagedOutbox | TenantOutboxes]:
        return [service.outbox for service in self._services if service.outbox is not None]

    def _describe_pending(self) -> str:
        pending = self._ledger.busy()
        if not pending:
            return "the outbox could not be emptied; is a transaction still open, or does a handler add endlessly?"

        examples = ", ".join(
            f"{entry.message.id} of topic '{entry.message.topic}' in group '{entry.group}'"
            for entry in pending[:MAX_REPORTED_MESSAGES]
        )
        return (
            f"{len(pending)} messages are still pending after {self.patience.total_seconds():g} s: {examples}; "
            "does a handler hang, or publish endlessly? If it is only slow, increase stage.patience"
        )

    async def advance(self, by: timedelta | None = None, **length: Unpack[Length]) -> None:
        """Advance the test's clock, and handle each retry, delayed message and scheduled run when it is due.

        Without arguments, the clock advances until no retry and no delayed message is pending. `datetime.now()` is not
        affected. The errors of `settled` are raised here too.

        Args:
            by: How far to advance.
            **length: `days`, `hours`, `minutes` or `seconds`, which are added to `by`.

        Raises:
            TimeoutError: Called without arguments, and the retries never end, as with an open circuit breaker.
        """
        if by is not None:
            check_time("advance: by", by, may_be_zero=True)
        total = (by or timedelta(0)) + timedelta(**length)
        check_time("advance: the length", total, may_be_zero=True)

        await self.settled()
        if by is None and not length:
            await self._advance_to_the_end()
        else:
            await self._advance_to(self._clock.now() + total.total_seconds())

    async def _advance_to(self, goal: float) -> None:
        while self._clock.now() < goal:
            next_runs = [outbox.next_run for outbox in self._outboxes]
            self._clock.move_past(min(due for due in (goal, self._next_due(), *next_runs) if due is not None))
            await self.settled()

    async def _advance_to_the_end(self) -> None:
        for _ in range(MAX_CLOCK_STEPS):
            if (due := self._next_due()) is None:
                return
            await self._advance_to(due)

        raise TimeoutError(
            f"messages are still pending after the clock was advanced {MAX_CLOCK_STEPS} times; "
            "pass a duration, such as stage.advance(minutes=10)"
        )

    def _next_due(self) -> float | None:
        delayed = [outbox.next_later for outbox in self._outboxes]
        return min((due for due in (self._ledger.next_due(), *delayed) if due is not None), default=None)

    # --- for arrival_orders -----------------------------------------------------------------------------------------

    async def _retry_now(self, entries: Sequence[Unfinished]) -> None:
        """Retry these messages one at a time, without moving the clock. Each success gives the others another try."""
        while entries:
            for entry in entries:
                entry.due = self._clock.now()
                await self.settled()

            waiting = self._ledger.waiting()
            remaining = [entry for entry in entries if entry in waiting]
            if len(remaining) == len(entries):
                return
            entries = remaining

    def _has_only_retries(self) -> bool:
        """Return whether a retry is pending, and no delayed message or scheduled run."""
        has_timer = any(outbox.next_later is not None or outbox.next_run is not None for outbox in self._outboxes)
        return bool(self._ledger.waiting()) and not has_timer

    async def _redeliver(self, messages: Sequence[Message]) -> None:
        """Deliver messages to each of their groups again, as replays, which no broker deduplicates."""
        groups = self._ledger.groups
        copies = [replace(message, only_group=group) for message in messages for group in groups[message.topic]]

        async with self._service.backend.publisher() as publisher:
            for copy in copies:
                (outcome,) = await publisher.send([copy], deadline=time.monotonic() + self.patience.total_seconds())
                if not isinstance(outcome, Confirmation):
                    raise ReliamqError(f"the duplicate of message {copy.id} was not confirmed: {outcome.detail}")
                await self.settled()

    def _all_dead_letters(self) -> list[DeadLetterRecord]:
        """Return the dead letters of all applications of the test."""
        return [record for service in self._services for record in service.backend.letters.records]

    # --- inspection ------------------------------------------------------------------------------------------------

    @property
    def now(self) -> datetime:
        """The time on the test's clock."""
        return datetime.fromtimestamp(self._clock.now(), UTC)

    def published[M](self, topic: Topic[M]) -> list[M]:
        """Return the models of all messages that the broker has accepted for a topic, including the test's own."""
        check_topic(self.app, topic)
        return self._service.published.models(topic)

    @property
    def retried(self) -> Sequence[Retry]:
        """This application's retries after failed attempts, each with its `reason`, `delay` and `delivery`."""
        return [retry for retry in self._ledger.retried if is_retry_of(self.app, retry)]

    @property
    def dead_letters(self) -> Sequence[DeadLetterRecord]:
        """This application's dead-lettered messages, oldest first."""
        return list(self._service.backend.letters.records)

    @property
    def outbox(self) -> Sequence[Message]:
        """The committed messages that have not been sent yet, followed by the delayed ones, tenant by tenant."""
        return [] if self._service.outbox is None else self._service.outbox.messages()


def check_topic(app: Reliamq, topic: Topic[Any]) -> None:
    """Raise ConfigurationError unless the topic belongs to the application."""
    is_known = isinstance(topic, Topic) and app.topics.get(topic.name) is topic
    need(is_known, "topic", f"one of the application's topics, {list(app.topics)}", topic)
