"""Advances the checkpoints of a worker's consumer groups, and reports a broker that returns older ones (S5)."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from math import inf

from reliamq.checkpoints.protocols import Checkpoints, GroupKey, KeepsCheckpoints
from reliamq.parts.closing import running_beside
from reliamq.parts.data_loss import report_data_loss
from reliamq.parts.pause import Pause
from reliamq.spi import BrokerUnavailable
from reliamq.telemetry.health import Pulse

__all__ = ["CheckpointMonitor"]

logger = logging.getLogger("reliamq.checkpoints")

BUSY_INTERVAL_SECONDS = 1.0
"""The shortest time between two checkpoints. A loss of less data than this may go unreported."""
IDLE_READ_SECONDS = 15.0
IDLE_WRITE_SECONDS = 60.0
POLL_SECONDS = 0.2
SHUTDOWN_SECONDS = 2.0


class CheckpointMonitor:
    """Monitors the consumer groups of one worker on one broker. No failure of it affects consumption.

    Args:
        backend: The broker.
        pulses: For each group, the health state that shows whether it has handled messages.
        database: Keeps the checkpoints across restarts; None if the application has no database.
    """

    def __init__(
        self, backend: KeepsCheckpoints, pulses: Mapping[GroupKey, Pulse], database: Checkpoints | None
    ) -> None:
        self._backend = backend
        self._pulses = pulses
        self._groups = list(pulses)
        self._database = database
        self._broker: Checkpoints | None = None
        self._expected = dict.fromkeys(self._groups, 0)
        self._activity = {group: pulse.active_at for group, pulse in pulses.items()}
        self._reported: dict[GroupKey, int] = {}
        self._has_loaded = False
        self._read_all_at = -inf
        self._failing: set[str] = set()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Monitor during the block. After a clean exit, write a last checkpoint for the next worker."""
        async with running_beside(self._run(), name="reliamq checkpoints"):
            yield

            if self._broker is not None and self._active_groups():
                try:
                    async with asyncio.timeout(SHUTDOWN_SECONDS):
                        await self._check(self._broker)
                except Exception as error:  # the previous checkpoint stays valid
                    logger.debug("cannot write the last checkpoint: %r", error)

    async def _run(self) -> None:
        backoff = Pause(first=0.5, ceiling=5.0)
        while True:
            try:
                async with self._backend.checkpoints() as self._broker:
                    while True:
                        await self._check(self._broker)
                        backoff.reset()
                        await self._wait_for_activity()
            except BrokerUnavailable as error:  # the consumers already log the outage
                logger.debug("cannot reach the checkpoints on the broker: %s", error)
            except Exception as error:
                self._warn_once("broker", "cannot keep checkpoints on the broker, so a restore may go unnoticed", error)
                await asyncio.sleep(IDLE_WRITE_SECONDS)
            finally:
                self._broker = None
                self._read_all_at = -inf

            await asyncio.sleep(backoff.longer())

    async def _wait_for_activity(self) -> None:
        deadline = self._read_all_at + IDLE_READ_SECONDS
        await asyncio.sleep(BUSY_INTERVAL_SECONDS)
        while not self._active_groups() and time.monotonic() < deadline:  # noqa: ASYNC110  # keeps the hot path free
            await asyncio.sleep(POLL_SECONDS)

    def _active_groups(self) -> list[GroupKey]:
        return [group for group, pulse in self._pulses.items() if pulse.active_at != self._activity[group]]

    async def _check(self, broker: Checkpoints) -> None:
        """Compare the broker's checkpoints with the expected ones, and then advance them."""
        await self._load()

        # The expected values must be older than the read, or a concurrent write would look like a loss
        expected = dict(self._expected)
        activity = {group: pulse.active_at for group, pulse in self._pulses.items()}
        due = set(self._active_groups())
        began = time.monotonic()
        reads_all = began >= self._read_all_at + IDLE_READ_SECONDS
        groups = self._groups if reads_all else sorted(due)
        stored = dict(zip(groups, await broker.read(groups), strict=True))

        now = time.time_ns() // 1_000_000
        for group, value in stored.items():
            if value < expected[group]:
                self._report(group, value, expected[group])
            if value < max(expected[group], now - IDLE_WRITE_SECONDS * 1000):
                due.add(group)
            self._expected[group] = max(self._expected[group], value)

        if due:
            await self._advance(broker, sorted(due), now)
        self._activity = activity
        if reads_all:
            self._read_all_at = began
        self._failing.discard("broker")

    async def _advance(self, broker: Checkpoints, groups: Sequence[GroupKey], now: int) -> None:
        value = max(now, *(self._expected[group] + 1 for group in groups))
        await broker.write(groups, value)
        for group in groups:
            self._expected[group] = max(self._expected[group], value)

        if self._database is not None:
            try:
                await self._database.write(groups, value)
            except Exception as error:  # an older copy detects less, but raises no false alarm
                self._database_failed(error)
            else:
                self._failing.discard("database")

    async def _load(self) -> None:
        """Read the checkpoints that earlier workers have left in the database."""
        if self._database is None or self._has_loaded:
            return

        self._has_loaded = True
        try:
            values = await self._database.read(self._groups)
        except Exception as error:
            self._database_failed(error)
        else:
            self._expected = dict(zip(self._groups, values, strict=True))

    def _report(self, group: GroupKey, stored: int, expected: int) -> None:
        if self._reported.get(group) == expected:
            return

        self._reported[group] = expected
        subject = "topic '{}', group '{}'".format(*group)
        if stored:
            evidence = f"its checkpoint went back by {(expected - stored) / 1000:.1f} s"
            report_data_loss(logger, subject, evidence, since=stored / 1000)
        else:
            report_data_loss(logger, subject, "its checkpoint is gone")

    def _database_failed(self, error: Exception) -> None:
        problem = "cannot keep checkpoints in the database, so a restarted worker may miss a restore of the broker"
        self._warn_once("database", problem, error)

    def _warn_once(self, store: str, problem: str, error: Exception) -> None:
        if store not in self._failing:
            self._failing.add(store)
            logger.warning("%s: %s: %s", problem, type(error).__name__, str(error).partition("\n")[0])
