"""Keeps a consumer in its group only while its worker requests messages.

The consumers of a group divide its partitions among them. An idle consumer leaves the group, so that its partitions are
reassigned. It rejoins when its worker requests messages again.
"""

from __future__ import annotations

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager

from reliamq.runtime.backoff import RetryDelay
from reliamq.spi.errors import BrokerUnavailable, ConfigurationError

__all__ = ["REJOIN_SECONDS", "Presence"]

IDLE_SECONDS = 2.0
"""A consumer leaves its group after this time without a request and without a delivery."""
HANDOVER_SECONDS = 3.0
"""The longest time for which a stopping consumer keeps serving its partitions."""
REJOIN_SECONDS = 0.2
MAX_REJOIN_SECONDS = 5.0


class Presence(ABC):
    """Manages the group membership of one consumer: it joins on demand, and leaves when idle.

    Args:
        label: The name of the consumer in the log.
        logger: The logger of the backend.
        failures: The exceptions that the client raises when the broker or the network fails.
        rejoin_seconds: The delay before rejoining after a failure. It doubles each time, up to 5 s.

    Attributes:
        changed: Wakes the tasks that wait for messages. It is set when messages arrive, when partitions are reassigned,
            and on failure.
        stopping: Set by the subscription when the worker and its handlers have stopped. The consumer then leaves
            permanently.
        joined: Set by the backend when the consumer is in its group. It is reset when `join` ends.
        had_share: Set by the backend when the consumer is assigned a partition. It is reset before rejoining.
    """

    def __init__(
        self,
        label: str,
        logger: logging.Logger,
        failures: tuple[type[Exception], ...],
        *,
        rejoin_seconds: float = REJOIN_SECONDS,
    ) -> None:
        self.label = label
        self._logger = logger
        self._rejoin_seconds = rejoin_seconds
        self._failures: tuple[type[Exception], ...] = (*failures, BrokerUnavailable, ConfigurationError)
        self.changed = asyncio.Event()
        self.stopping = False
        self.joined = False
        self.had_share = False
        self._has_worked = False
        self._is_draining = False
        self._wanted = asyncio.Event()
        self._busy = 0
        self._last_request_at = time.monotonic()
        self._failure: BrokerUnavailable | ConfigurationError | None = None

    # --- implemented by the backend --------------------------------------------------------------------------------

    @abstractmethod
    async def join(self) -> None:
        """Join the group, stay until `is_idle` returns True, and leave the group.

        If the call is cancelled, it leaves the group. It may raise `BrokerUnavailable`, `ConfigurationError`, and the
        exceptions in `failures`.
        """

    @abstractmethod
    def handed(self) -> int:
        """Return the number of this consumer's unsettled deliveries."""

    @abstractmethod
    def unavailable(self, what: str, error: BaseException) -> BrokerUnavailable:
        """Return the error that callers receive when the broker fails. `what` describes the failed operation."""

    @property
    def is_sure(self) -> bool:
        """Whether the partition assignment is certainly still valid. If not, nothing is delivered or started (C3)."""
        return True

    # --- demand ----------------------------------------------------------------------------------------------------

    @contextmanager
    def asking(self) -> Iterator[None]:
        """Make `stay` join the group, and remain in it while the `with` block waits for messages."""
        self._wanted.set()
        with self.telling():
            yield

    @contextmanager
    def telling(self) -> Iterator[None]:
        """Remain in the group while the `with` block settles deliveries, so that they are not redelivered elsewhere."""
        self._busy += 1
        try:
            yield
        finally:
            self._busy -= 1
            self._last_request_at = time.monotonic()

    def abandon(self) -> None:
        """After leases have expired, let the consumer leave its group as soon as it is idle, with no grace period."""
        self._last_request_at = time.monotonic() - IDLE_SECONDS
        self.changed.set()

    async def _start_draining(self) -> None:
        """Record that the worker is about to stop, so that only partitions with running handlers must stay."""
        self._is_draining = True

    def is_idle(self) -> bool:
        """Return whether the consumer may leave: its worker has stopped, or has no deliveries and no recent request."""
        return self.stopping or (
            not self._busy and not self.handed() and time.monotonic() - self._last_request_at >= IDLE_SECONDS
        )

    # --- failures --------------------------------------------------------------------------------------------------

    def fail(self, what: str, error: BaseException) -> None:
        """Make the next call of `check` raise `BrokerUnavailable`.

        Until the consumer has had a partition, a `ConfigurationError` such as a missing permission is raised unchanged,
        and stops the worker. After that, the worker retries instead, because the permission may be restored.

        Args:
            what: The failed operation, for the error message.
            error: The cause.
        """
        is_starting = not (self._has_worked or self.had_share)
        if is_starting and isinstance(error, ConfigurationError):
            self._failure = error
        else:
            self._failure = self.unavailable(what, error)
        self.changed.set()

    def check(self) -> None:
        """Raise and clear the latest error that was passed to `fail`, if any."""
        failure = self._failure
        self._failure = None
        if failure is not None:
            raise failure

    # --- membership ------------------------------------------------------------------------------------------------

    async def stay(self) -> None:
        """Until cancelled, join the group whenever the worker requests messages, and leave it when idle."""
        backoff = RetryDelay(first=self._rejoin_seconds, ceiling=MAX_REJOIN_SECONDS)
        while not self.stopping:  # the client may have swallowed the cancellation
            await self._wanted.wait()
            self._has_worked = self._has_worked or self.had_share
            self.had_share = False

            if await self._run_membership() or self.stopping:
                if not self._busy:  # otherwise a request arrived while the consumer was leaving
                    self._wanted.clear()
                continue

            if self.had_share:
                backoff.reset()
            await asyncio.sleep(backoff.longer())

    async def _run_membership(self) -> bool:
        """Run `join`, and return whether it ended without an error."""
        try:
            await self.join()
        except self._failures as error:
            self._logger.warning("%s: out of the group, rejoining: %s", self.label, error)
            self.fail(self.label, error)
        except Exception as error:  # a bug must reach the worker, which would otherwise wait forever
            self._logger.exception("%s: out of the group, rejoining", self.label)
            self.fail(f"the consumer of {self.label} failed", error)
        else:
            return True
        finally:
            self.joined = False
        return False
