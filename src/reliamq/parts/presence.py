"""Keeps a member in its group only while its worker needs messages.

The members of a group divide its shares among them.  A member that needs no messages leaves the group, so that other
members get its shares.  It joins again when its worker asks for messages.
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
"""After this time without a request and without a message a member leaves its group."""
REJOIN_SECONDS, LONGEST_REJOIN_SECONDS = 0.2, 15.0


class Presence(ABC):
    """Lets one member join its group when its worker asks for messages, and leave it when the worker needs none.

    label: names the member in the log.
    failures: the exceptions that the client raises when the broker or the network fails.
    rejoin_seconds: the pause before the member joins again after a failure; it doubles each time, up to 15 s.
    changed: an event that wakes whoever waits for messages: some came, shares changed their owner, or something failed.
    stopping: the subscription sets it to True when worker and handlers have stopped.  Then the member leaves for good.
    joined: the backend sets this to True when the member is in its group.  It is False again when `join` ends.
    had_share: the backend sets this to True when the member gets a share.  It is False again when the member rejoins.
    """

    def __init__(
        self,
        label: str,
        logger: logging.Logger,
        failures: tuple[type[Exception], ...],
        *,
        rejoin_seconds: float = REJOIN_SECONDS,
    ) -> None:
        self.label, self._logger, self._rejoin_seconds = label, logger, rejoin_seconds
        self._failures: tuple[type[Exception], ...] = (*failures, BrokerUnavailable, ConfigurationError)
        self.changed = asyncio.Event()
        self.stopping = self.joined = self.had_share = self._has_worked = False
        self._wanted = asyncio.Event()
        self._busy, self._asked_at = 0, time.monotonic()
        self._failure: BrokerUnavailable | ConfigurationError | None = None

    # --- what the backend does -------------------------------------------------------------------------------------

    @abstractmethod
    async def join(self) -> None:
        """Join the group, stay until `is_idle` returns True, and leave the group.

        Raises BrokerUnavailable, ConfigurationError, and the errors in `failures`.  Cancelled: the group is left.
        """

    @abstractmethod
    def handed(self) -> int:
        """Return how many unsettled deliveries this member has."""

    @abstractmethod
    def unavailable(self, what: str, error: BaseException) -> BrokerUnavailable:
        """Make the error that callers get when the broker fails.  what: what failed, for the text."""

    @property
    def is_sure(self) -> bool:
        """False while others may have taken all shares of this member.  Then nothing is delivered or started (C3)."""
        return True

    # --- who asks --------------------------------------------------------------------------------------------------

    @contextmanager
    def asking(self) -> Iterator[None]:
        """Make `stay` join the group, and not leave it while the `with` block waits for messages."""
        self._wanted.set()
        with self.telling():
            yield

    @contextmanager
    def telling(self) -> Iterator[None]:
        """Stay in the group while the `with` block settles deliveries, so that no other member gets them again."""
        self._busy += 1
        try:
            yield
        finally:
            self._busy -= 1
            self._asked_at = time.monotonic()

    def abandon(self) -> None:
        """After deliveries lost their leases, let the member leave its group as soon as it is idle, without a pause."""
        self._asked_at = time.monotonic() - IDLE_SECONDS
        self.changed.set()

    def is_idle(self) -> bool:
        """Return whether the member may leave: its worker has stopped, or has no deliveries and wanted none lately."""
        return self.stopping or (
            not self._busy and not self.handed() and time.monotonic() - self._asked_at >= IDLE_SECONDS
        )

    # --- what keeps it away ----------------------------------------------------------------------------------------

    def fail(self, what: str, error: BaseException) -> None:
        """Let the next `check` raise BrokerUnavailable.  what: what failed, for the text of the error.

        Until the member has had a share, a ConfigurationError, such as a missing right, is raised as it is, and ends
        the worker.  Later the worker waits instead, because somebody may give the right back.
        """
        starts = not (self._has_worked or self.had_share)
        self._failure = error if starts and isinstance(error, ConfigurationError) else self.unavailable(what, error)
        self.changed.set()

    def check(self) -> None:
        """Raise the latest error that `fail` was told of, if there is one, and forget it."""
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure

    # --- in the group ----------------------------------------------------------------------------------------------

    async def stay(self) -> None:
        """Until cancelled, join the group whenever the worker asks for messages, and leave it when it needs none."""
        pause = RetryDelay(first=self._rejoin_seconds, ceiling=LONGEST_REJOIN_SECONDS)
        while not self.stopping:  # the client may have swallowed the cancellation
            await self._wanted.wait()
            began, self._has_worked = time.monotonic(), self._has_worked or self.had_share
            self.had_share = False
            if await self._joined() or self.stopping:
                if not self._busy:  # otherwise somebody asked while the member left
                    self._wanted.clear()
                continue
            if self.had_share or time.monotonic() - began > LONGEST_REJOIN_SECONDS:
                pause.reset()
            await asyncio.sleep(pause.longer())

    async def _joined(self) -> bool:
        try:
            await self.join()
        except self._failures as error:
            self._logger.warning("%s: out of the group, joining again: %s", self.label, error)
            self.fail(self.label, error)
        except Exception as error:  # a fault in the code: the worker must hear of it, and not wait for ever
            self._logger.exception("%s: out of the group, joining again", self.label)
            self.fail(f"the member of {self.label} failed", error)
        else:
            return True
        finally:
            self.joined = False
        return False
