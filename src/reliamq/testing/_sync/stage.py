"""The interface of the harness for plain `def` tests."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Unpack

from reliamq.outages import is_outage
from reliamq.spi import ConfigurationError, Confirmation, DeadLetterRecord, EffectBusy, Message, Retry
from reliamq.spi.messages import NO_HEADERS
from reliamq.testing._sync.database import OwnDatabase
from reliamq.testing._sync.plan import NO_DATABASE, OwnPlan
from reliamq.testing._sync.rows import NewRows
from reliamq.testing._sync.runner import Runner
from reliamq.testing.staging.stage import Length, Stage, check_topic
from reliamq.topics import Topic

__all__ = ["SyncStage"]


class SyncStage:
    """A `Stage` for plain `def` tests, on the application's own database. See `sync_fixture` and `run_sync`.

    Handlers run only during `drain` and `advance`, one at a time. Plain `def` handlers run in the test's thread.

    Attributes:
        patience: The timeout, in real time, for which those calls wait for handlers.
    """

    def __init__(self, plan: OwnPlan, runner: Runner) -> None:
        self.patience = timedelta(seconds=60)
        self._plan = plan
        self._runner = runner
        self._is_closed = False

    # --- actions ---------------------------------------------------------------------------------------------------

    def replace(self, kind: type, value: object) -> None:
        """Override a dependency that was registered with `app.provide`. See `Stage.replace`."""
        self._stage.replace(kind, value)

    def publish[M](
        self, topic: Topic[M], model: M, *, id: str | None = None, headers: Mapping[str, str] = NO_HEADERS
    ) -> Confirmation:
        """Publish a message as an external producer would. The next `drain` handles it."""
        self._check_open()
        return self._runner.call(lambda stage: stage.publish(topic, model, id=id, headers=headers))

    def drain(self, *, allow_failures: bool = False) -> None:
        """Relay this test's messages, and run handlers until nothing is due. That includes the messages that they add.

        Args:
            allow_failures: Only record failed attempts, in `retried` and `dead_letters`.

        Raises:
            AssertionError: An attempt failed. The handler's exception is the cause.
            TimeoutError: Messages are still pending after `patience`.
        """
        __tracebackhide__ = True
        self._run_handlers(Stage.settled, allow_failures)

    def advance(self, by: timedelta | None = None, *, allow_failures: bool = False, **length: Unpack[Length]) -> None:
        """Drain, and advance the test's clock as `Stage.advance` does. Failures are treated as in `drain`."""
        __tracebackhide__ = True
        self._run_handlers(lambda stage: stage.advance(by, **length), allow_failures)

    def _run_handlers(self, action: Callable[[Stage], Awaitable[None]], allow_failures: bool) -> None:
        __tracebackhide__ = True
        database, rows = self._require_database()
        rows.track_handlers()

        self._stage.patience = self.patience
        self._plan.errors.clear()
        earlier_retries = len(self.retried)
        earlier_letters = self.dead_letters

        with database.writing():
            try:
                self._runner.call(action)
            finally:  # between calls, the connection belongs to the test
                self._runner.call(Stage._stop_workers)

        if not allow_failures:
            letters = [letter for letter in self.dead_letters if letter not in earlier_letters]
            self._raise_first_failure(self.retried[earlier_retries:], letters)

    def _raise_first_failure(self, retries: Sequence[Retry], letters: Sequence[DeadLetterRecord]) -> None:
        __tracebackhide__ = True
        errors = self._plan.errors
        failures = [(retry.delivery.message, retry.delivery.group, retry.reason) for retry in retries]
        failures += [(letter.message, letter.group, letter.reason) for letter in letters]
        # An unusable database uses no attempt
        outages = [(failed, error) for failed, error in errors if isinstance(error, EffectBusy) and is_outage(error)]
        failures += [(failed.message, failed.group, str(error)) for failed, error in outages]
        if not failures:
            return

        message, group, reason = failures[0]
        causes = (error for failed, error in errors if (failed.message.id, failed.group) == (message.id, group))
        raise AssertionError(
            f"group '{group}' failed to handle message {message.id} of topic '{message.topic}': {reason}\n"
            "If the test expects a failure, pass allow_failures=True, and check stage.retried or stage.dead_letters"
        ) from next(causes, None)

    # --- inspection ------------------------------------------------------------------------------------------------

    @property
    def outbox(self) -> Sequence[Message]:
        """The messages that this test has added and that have not been sent yet, followed by the delayed ones."""
        _, rows = self._require_database()
        return [row.message for table in (rows.tables.message, rows.tables.later) for row, _ in rows.messages(table)]

    def enqueued[M](self, topic: Topic[M]) -> list[M]:
        """Return the models of a topic's messages in `outbox`."""
        check_topic(self._plan.app, topic)
        messages = [message for message in self.outbox if message.topic == topic.name]
        if topic.codec.needs_unwrap:
            messages = self._runner.call(lambda _: _unwrap(topic, messages))
        return [topic.decode(message) for message in messages]

    def published[M](self, topic: Topic[M]) -> list[M]:
        """Return the models of a topic's messages that the broker has accepted: from the outbox, or directly."""
        self._check_open()
        self._runner.call(Stage._unwrap_published)
        return self._stage.published(topic)

    @property
    def retried(self) -> Sequence[Retry]:
        """The retries after failed attempts, each with its `reason`, `delay` and `delivery`."""
        return self._stage.retried

    @property
    def dead_letters(self) -> Sequence[DeadLetterRecord]:
        """The dead-lettered messages, oldest first."""
        return self._stage.dead_letters

    @property
    def now(self) -> datetime:
        """The time on the test's clock."""
        return self._stage.now

    @property
    def _stage(self) -> Stage:
        self._check_open()
        return self._runner.stage

    def _require_database(self) -> tuple[OwnDatabase, NewRows]:
        self._check_open()
        if self._plan.own is None or self._plan.rows is None:
            raise ConfigurationError(NO_DATABASE)
        return self._plan.own, self._plan.rows

    def _check_open(self) -> None:
        if self._is_closed:
            raise ConfigurationError("the test harness is closed; use it inside its 'with' block or its test")


async def _unwrap[M](topic: Topic[M], messages: Sequence[Message]) -> list[Message]:
    return [await topic.codec.unwrap(message) for message in messages]
