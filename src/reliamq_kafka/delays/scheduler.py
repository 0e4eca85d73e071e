"""Forwards delayed records when they are due.

A record is deleted from the delay topic only after it is stored at its next destination, so a crash or a cancellation
may duplicate it but never loses it. Every consuming process runs a scheduler. While the delay topic is empty, the
schedulers only poll its offsets. Otherwise they join one consumer group, forward the records of their assigned
partitions, and delete the forwarded records.

Broker timestamps are compared with the local clock, so clock skew makes retries early or late.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from contextlib import aclosing
from dataclasses import dataclass

from aiokafka.errors import KafkaError

from reliamq.parts.pause import wait_for_event
from reliamq.spi import BrokerUnavailable
from reliamq_kafka.catalog.topics import TopicCache
from reliamq_kafka.delays.consumer import open_delay_consumer, resume_offset
from reliamq_kafka.delays.forwarder import Forwarder, RecordPosition
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.consumers import bounded
from reliamq_kafka.wire.divergence import safe_offset
from reliamq_kafka.wire.partition_queue import RecordWriter
from reliamq_kafka.wire.shared_admin import shared_admin

__all__ = ["DelayOffsets", "DelayScheduler"]

logger = logging.getLogger("reliamq.kafka")
CHECK_SECONDS = 3.0
IDLE_SECONDS = 5.0
"""A scheduler leaves the group after the delay topic has been empty for this long."""
TRIM_SECONDS = 60.0
JOIN_SECONDS = 24 * 3600.0
"""If forwarded records cannot be deleted, a scheduler joins the group once a day.

Kafka expires the offsets of a group that has been empty for a week, and all those records would be forwarded again.
"""
RETRY_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class DelayOffsets:
    """The offsets of the delay topic, each by partition.

    Attributes:
        first: The log start offset.
        forwarded: The offset of the first record that has not been forwarded.
        end: The high watermark.
    """

    first: dict[int, int]
    forwarded: dict[int, int]
    end: dict[int, int]

    @property
    def empty(self) -> bool:
        """Whether all delayed records have been forwarded."""
        return all(self.forwarded[number] >= end for number, end in self.end.items())

    @property
    def removable(self) -> dict[int, int]:
        """For each partition that still holds forwarded records, the offset below which they can be deleted."""
        return {number: forwarded for number, forwarded in self.forwarded.items() if forwarded > self.first[number]}


async def read_delay_offsets(admin: Admin, settings: KafkaSettings, name: str) -> DelayOffsets | None:
    """Return the offsets of the delay topic `name`, or None if it is missing or no partition has a leader.

    Raises:
        BrokerUnavailable: The offsets could not be read.
    """
    async with bounded(settings, f"reading the offsets of {name}"):
        numbers = sorted(await admin.online_partitions(name))
        if not numbers:
            return None

        # Read the commits first, so that records forwarded or deleted meanwhile count as pending until the next check.
        commits = await admin.commits(name, name, numbers)
        logs = {log.partition: log for log in await admin.logs(name, numbers)}
        committed = {
            number: await safe_offset(admin, logs[number], commit)
            for number, commit in commits.items()
            if number in logs and commit[0] > logs[number].first
        }

    if not logs:
        return None
    return DelayOffsets(
        first={number: log.first for number, log in logs.items()},
        forwarded={number: resume_offset(committed.get(number, 0), log.first, log.end) for number, log in logs.items()},
        end={number: log.end for number, log in logs.items()},
    )


class DelayScheduler:
    """Watches the delay topic, and consumes it while it has pending records."""

    def __init__(self, settings: KafkaSettings, writer: RecordWriter, name: str) -> None:
        self._settings = settings
        self._writer = writer
        self._name = name
        self._woken = asyncio.Event()
        self._trimmed_at = 0.0
        self._joined_at = -math.inf
        self._may_trim = True
        self._forwarded: set[RecordPosition] = set()

    def wake(self) -> None:
        """Check for delayed records immediately."""
        self._woken.set()

    async def run(self) -> None:
        """Forward due records until cancelled. Errors are logged and retried."""
        last_error = ""
        while True:
            try:
                await self._connect_and_forward()
            except (KafkaError, OSError, BrokerUnavailable) as error:
                if repr(error) != last_error:  # otherwise a missing ACL would flood the log
                    logger.warning("%s: cannot forward delayed retries; retrying: %r", self._name, error)
                last_error = repr(error)
            except Exception:  # if this task died, retries would never return
                logger.exception("%s: unexpected error while forwarding delayed retries; retrying", self._name)
            await asyncio.sleep(RETRY_SECONDS)

    async def _connect_and_forward(self) -> None:
        async with shared_admin(self._settings) as admin, aclosing(TopicCache(admin, self._settings)) as topics:
            forwarder = Forwarder(admin, self._settings, self._writer, topics, self._name, self._forwarded)
            while True:
                offsets = await self._check(admin)
                must_refresh_offsets = not self._may_trim and time.monotonic() - self._joined_at > JOIN_SECONDS
                if offsets is None or (offsets.empty and not must_refresh_offsets):
                    await wait_for_event(self._woken, CHECK_SECONDS)
                    self._woken.clear()
                else:
                    await self._forward_until_empty(admin, forwarder)

    async def _check(self, admin: Admin) -> DelayOffsets | None:
        offsets = await read_delay_offsets(admin, self._settings, self._name)
        if offsets is not None and offsets.removable:
            since_trim = time.monotonic() - self._trimmed_at
            if (offsets.empty and self._may_trim) or since_trim > TRIM_SECONDS:
                await self._trim(admin, offsets.removable)
        return offsets

    async def _trim(self, admin: Admin, below: dict[int, int]) -> None:
        """Delete the forwarded records, which lie `below` an offset in each partition."""
        self._trimmed_at = time.monotonic()
        try:
            async with bounded(self._settings, f"trimming {self._name}"):
                await admin.delete_before(self._name, below)
        except BrokerUnavailable as error:  # keeping them is harmless
            logger.warning("%s: cannot delete forwarded records yet: %s", self._name, error)
            self._may_trim = False
        else:
            self._may_trim = True

    async def _forward_until_empty(self, admin: Admin, forwarder: Forwarder) -> None:
        """Join the group and forward due records, until none has been pending for `IDLE_SECONDS`."""
        self._joined_at = time.monotonic()
        nonempty_at = self._joined_at
        checked_at = self._joined_at

        async with open_delay_consumer(admin, self._settings, self._name, forwarder) as consumer:
            while time.monotonic() - nonempty_at < IDLE_SECONDS:
                await consumer.poll()
                if time.monotonic() - checked_at < CHECK_SECONDS:
                    continue

                offsets = await self._check(admin)
                checked_at = time.monotonic()
                if offsets is None or not offsets.empty:
                    nonempty_at = checked_at
