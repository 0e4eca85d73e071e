"""Brings postponed records back when they are due.

A record is removed from the topic of delays only after it is stored in its next place.  So a crash or a cancellation
may repeat a move, but loses nothing.  Every process that consumes has a mover.  While no record waits, the movers only
look now and then.  Otherwise they join one group, which divides the partitions among them, and remove what they moved.

The broker's timestamps are compared with the local clock: if the two differ, a retry comes earlier or later.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from contextlib import aclosing
from dataclasses import dataclass

from aiokafka import AIOKafkaConsumer
from aiokafka.errors import KafkaError

from reliamq.parts.pause import wait_for_event
from reliamq.spi import BrokerUnavailable
from reliamq_kafka.catalog.topics import KnownTopics
from reliamq_kafka.delays.carrier import Carrier, Place
from reliamq_kafka.delays.shift import goes_on_at, open_shift
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, Log, open_admin
from reliamq_kafka.wire.consumers import bounded, log_bounds, open_consumer
from reliamq_kafka.wire.divergence import safe_offset
from reliamq_kafka.wire.partition_queue import Lines

__all__ = ["Levels", "Mover"]

logger = logging.getLogger("reliamq.kafka")
LOOK_SECONDS = 3.0
STAY_SECONDS = 5.0
"""After so many seconds without a waiting record, a mover leaves the group."""
TRIM_SECONDS = 60.0
JOIN_SECONDS = 24 * 3600.0
"""A mover joins once a day if moved records could not be removed.

Kafka forgets the position of a group without members after a week, and all these records would be moved again.
"""
AGAIN_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class Levels:
    """Which delayed records were moved already, as offsets by the number of the partition in which they wait."""

    first: dict[int, int]  # the first record that is still stored
    moved: dict[int, int]  # the first one that is not moved yet
    end: dict[int, int]  # the next one to come

    @property
    def empty(self) -> bool:
        """Whether all delayed records were moved, so that none waits."""
        return all(self.moved[number] >= end for number, end in self.end.items())

    @property
    def removable(self) -> dict[int, int]:
        """For each partition that still stores moved records, the offset below which all records were moved."""
        return {number: moved for number, moved in self.moved.items() if moved > self.first[number]}


async def levels(admin: Admin, settings: KafkaSettings, looker: AIOKafkaConsumer, name: str) -> Levels | None:
    """Return which delayed records in topic `name` were moved already; None if there is no topic or no leader.

    looker: a consumer that is in no group.  Raises BrokerUnavailable.
    """
    async with bounded(settings, f"looking at {name}"):
        leaders = {part.number: part.leader for part in await admin.partitions(name) or () if part.leader >= 0}
        numbers = list(leaders)
        if not numbers:
            return None
        # In this order, records that are moved or removed meanwhile count as waiting until the next look
        commits = await admin.commits(name, name, numbers)
        bounds = await log_bounds(looker, name, numbers)
        committed = {
            number: await safe_offset(admin, Log(name, number, leaders[number], *bounds[number]), commit)
            for number, commit in commits.items()
            if commit[0] > bounds[number][0]
        }
    return Levels(
        first={number: first for number, (first, _) in bounds.items()},
        moved={number: goes_on_at(committed.get(number, 0), *bounds[number]) for number in numbers},
        end={number: end for number, (_, end) in bounds.items()},
    )


class Mover:
    """Moves delayed records when one of their waits is over: into the next wait, or back to their topics."""

    def __init__(self, settings: KafkaSettings, lines: Lines, name: str) -> None:
        self._settings, self._lines, self._name = settings, lines, name
        self._woken = asyncio.Event()
        self._trimmed_at, self._joined_at = 0.0, -math.inf
        self._may_trim = True
        self._stored: set[Place] = set()

    def wake(self) -> None:
        """Look for delayed records at once."""
        self._woken.set()

    async def move_for_ever(self) -> None:
        """Until cancelled, move the records whose present wait is over, and log errors."""
        said = ""
        while True:
            try:
                await self._move()
            except (KafkaError, OSError, BrokerUnavailable) as error:
                if repr(error) != said:  # else a missing right would fill the log
                    logger.warning("%s: not moving for now, trying again: %r", self._name, error)
                said = repr(error)
            except Exception:  # if the mover died, retries would never come back
                logger.exception("%s: not moving for a moment", self._name)
            await asyncio.sleep(AGAIN_SECONDS)

    async def _move(self) -> None:
        async with (
            open_admin(self._settings) as admin,
            open_consumer(self._settings) as looker,
            aclosing(KnownTopics(admin, self._settings)) as topics,
        ):
            carrier = Carrier(admin, self._settings, self._lines, topics, self._name, self._stored)
            while True:
                found = await self._look(admin, looker)
                is_forgotten_soon = not self._may_trim and time.monotonic() - self._joined_at > JOIN_SECONDS
                if found is None or (found.empty and not is_forgotten_soon):
                    await wait_for_event(self._woken, LOOK_SECONDS)
                    self._woken.clear()
                else:
                    await self._move_until_empty(admin, looker, carrier)

    async def _look(self, admin: Admin, looker: AIOKafkaConsumer) -> Levels | None:
        found = await levels(admin, self._settings, looker, self._name)
        if found is not None and found.removable:
            idle = time.monotonic() - self._trimmed_at
            if (found.empty and self._may_trim) or idle > TRIM_SECONDS:
                await self._trim(admin, found.removable)
        return found

    async def _trim(self, admin: Admin, below: dict[int, int]) -> None:
        """Delete records that were moved: in each partition those `below` an offset."""
        self._trimmed_at = time.monotonic()
        try:
            async with bounded(self._settings, f"trimming {self._name}"):
                await admin.delete_before(self._name, below)
        except BrokerUnavailable as error:  # they do no harm
            logger.warning("%s: records that were moved stay for now: %s", self._name, error)
            self._may_trim = False
        else:
            self._may_trim = True

    async def _move_until_empty(self, admin: Admin, looker: AIOKafkaConsumer, carrier: Carrier) -> None:
        """Move delayed records when they are due, and return after some seconds in which no record was waiting.

        looker: asks the broker how many records wait.  carrier: moves them.
        """
        filled_at = looked_at = self._joined_at = time.monotonic()
        async with open_shift(admin, self._settings, self._name, carrier) as shift:
            while time.monotonic() - filled_at < STAY_SECONDS:
                await shift.work()
                if time.monotonic() - looked_at < LOOK_SECONDS:
                    continue
                found = await self._look(admin, looker)
                looked_at = time.monotonic()
                if found is None or not found.empty:
                    filled_at = looked_at
