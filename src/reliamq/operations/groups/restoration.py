"""Brings a removed group back, at the position where it had stopped."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from time import time

from reliamq.app import Internals
from reliamq.brokers.composite import members_of
from reliamq.group_catalog.journal import find_renames
from reliamq.group_catalog.retirements import change_retirements, read_entries, retirements_in
from reliamq.history.tracking.tracker import open_tracker
from reliamq.operations.groups import pauses
from reliamq.operations.groups.inventory import Inventory, delete_group, read_dead_letters, renew_checkpoint
from reliamq.operations.groups.past_messages import time_of
from reliamq.operations.groups.settled import find_recorded
from reliamq.operations.groups.transfer import Skipper
from reliamq.parts.identity import identity_of
from reliamq.spi import Backend, ConfigurationError, Delivery, GroupSpec
from reliamq.spi.arguments import check_name
from reliamq.topics.delay import delay_left

__all__ = ["Position", "Restoration"]

QUIET_SECONDS = 5.0
"""The search for finished messages ends when none has been delivered for this long."""
OVERLAP_SECONDS = 3600.0
"""A message may have waited this long in an outbox, and so have reached the broker after younger ones."""


@dataclass(frozen=True, slots=True)
class Position:
    """Where a group continues on one topic.

    Attributes:
        topic: The name of the topic.
        since: The time of the first message that it needs.
        stopped_at: The Unix time before which it had finished its messages, or None if it is a new group.
        has_gap: Whether the broker may lack some messages since then.
    """

    topic: str
    since: datetime
    stopped_at: float | None
    has_gap: bool


class Restoration:
    """Restores one group: call `plan`, and then `run`. After an error or a crash, a new restoration does the rest."""

    def __init__(self, inventory: Inventory, group: str, on_progress: Callable[[str], None]) -> None:
        check_name("the group", group)
        self.positions: list[Position] = []
        self._inventory = inventory
        self._group = group
        self._on_progress = on_progress

    async def plan(self) -> None:
        """Find the positions. This changes nothing.

        Raises:
            ConfigurationError: The application has no such group, or the group has another name now.
        """
        topics = [topic for topic in sorted(self._inventory.app.topics) if self._inventory.runs(topic, self._group)]
        if not topics:
            raise ConfigurationError(
                f"the application has no handler in group '{self._group}'; run this command with the release that has"
            )

        for topic in topics:
            if position := await self._find_position(topic):
                self.positions.append(position)

    async def _find_position(self, topic: str) -> Position | None:
        inventory = self._inventory
        backend = inventory.brokers.backend_for(topic)
        retirement = retirements_in(await read_entries(members_of(backend)), topic).get(self._group)
        if retirement is None:
            return None

        if await find_renames(backend, topic, self._group):
            raise ConfigurationError(f"group '{self._group}' is part of an unfinished rename; run that again first")

        now = datetime.now(UTC)
        if successor := retirement.successor:
            if inventory.runs(topic, successor):  # the name now stands for another group
                return Position(topic, now, None, has_gap=False)
            raise ConfigurationError(
                f"group '{self._group}' was renamed, not removed; to rename it back, run "
                f"`reliamq groups rename MODULE:APP {successor} {self._group}`"
            )

        since = datetime.fromtimestamp(retirement.since - self._overlap(topic, now.timestamp() - retirement.since), UTC)
        has_log = all(member.capabilities.keeps_finished for member in members_of(backend))
        is_retained = now.timestamp() - retirement.since < inventory.spec_of(topic).retention.total_seconds()
        return Position(topic, since, retirement.since, has_gap=retirement.has_moved or not (has_log and is_retained))

    def _overlap(self, topic: str, absent_seconds: float) -> float:
        """Return how much earlier the group can start, because its inbox still recognizes the handled messages."""
        app = self._inventory.app
        handlers = [handler for handler in app.handlers if (handler.topic.name, handler.group) == (topic, self._group)]
        has_inbox = all(handler.effects != "repeatable" for handler in handlers)
        is_remembered = absent_seconds + 2 * OVERLAP_SECONDS < app.settings.worker.processed_window.total_seconds()
        return OVERLAP_SECONDS if has_inbox and is_remembered and not self._starts_at_latest(topic) else 0.0

    def _starts_at_latest(self, topic: str) -> bool:
        specs = self._inventory.app.specs()
        return any(spec.name == topic and GroupSpec(self._group, "latest") in spec.groups for spec in specs)

    async def run(self) -> None:
        """Set the positions, and let the group's workers start."""
        for position in self.positions:
            members = members_of(self._inventory.brokers.backend_for(position.topic))
            for member in members:
                await self._declare(member, position.topic)
                await self._skip_finished(member, position)

            if position.stopped_at is not None:
                history = Internals(self._inventory.app).history
                await history.record_restored((position.topic, self._group), position.stopped_at)

            await pauses.release(self._inventory.app.settings, self._group)
            await change_retirements(members, position.topic, lambda retirements: retirements.pop(self._group, None))

    async def _declare(self, backend: Backend, topic: str) -> None:
        if backend.capabilities.keeps_finished and self._starts_at_latest(topic):
            await delete_group(backend, topic, self._group)

        async with backend.storage() as storage:
            await storage.declare([self._inventory.spec_of(topic, GroupSpec(self._group))])
        await renew_checkpoint(backend, topic, self._group)

    async def _skip_finished(self, backend: Backend, position: Position) -> None:
        topic = position.topic
        status = await self._inventory.read_status(backend, topic, self._group)
        if not backend.capabilities.keeps_finished or status is None or status.unfinished <= status.retrying:
            return

        dead = {identity_of(record.message) for record in await read_dead_letters(backend, topic, self._group)}
        history = Internals(self._inventory.app).history.snapshot()
        async with open_tracker(history) as tracker:

            async def find_finished(deliveries: Sequence[Delivery]) -> Collection[int]:
                messages = [delivery.message for delivery in deliveries]
                recorded = await find_recorded(tracker, self._group, messages, leases=None)
                self._on_progress(f"topic '{topic}': skipped {skipper.skipped} finished messages")
                since = position.since.timestamp()
                return {
                    index
                    for index, message in enumerate(messages)
                    if index in recorded
                    or identity_of(message) in dead
                    or (time_of(message) < since and delay_left(message, since) is None)
                }

            skipper = Skipper(find_finished, lambda message: delay_left(message, time()) is not None)
            await skipper.run(backend, topic, self._group, lambda: skipper.idle_seconds > QUIET_SECONDS)
