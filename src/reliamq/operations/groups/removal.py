"""Removes a consumer group from its brokers and from the application's records."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from reliamq.app import Internals
from reliamq.brokers.composite import members_of
from reliamq.deployment.state import forget_group
from reliamq.group_catalog.journal import RenameProgress, Step, discard_progress, find_renames
from reliamq.group_catalog.retirements import Retirement, change_retirements, read_entries, retirements_in
from reliamq.operations.groups import pauses
from reliamq.operations.groups.inventory import Inventory, delete_group, read_dead_letters
from reliamq.operations.groups.listing import read_records
from reliamq.parts.paging import remove_from
from reliamq.runtime.errors import summarize_error
from reliamq.spi import Backend, ConfigurationError, DeadLetterRecord, GroupStatus
from reliamq.spi.arguments import check_name

__all__ = ["Remains", "Removal"]

logger = logging.getLogger("reliamq.deployment")


@dataclass(frozen=True, slots=True)
class Remains:
    """What is left of a group on one topic. `status` is None if the broker no longer has the group."""

    topic: str
    backend: Backend
    status: GroupStatus | None
    dead_letters: Sequence[DeadLetterRecord]
    renames: Sequence[RenameProgress]


class Removal:
    """Removes one group: call `plan`, and then `run`. After an error or a crash, a new removal does the rest.

    Attributes:
        remains: What `run` discards.
        notes: What would bring the group back, or still knows it.
    """

    def __init__(self, inventory: Inventory, group: str, only_topic: str | None) -> None:
        check_name("the group", group)
        if only_topic is not None:
            check_name("--topic", only_topic)

        self.remains: list[Remains] = []
        self.notes: list[str] = []
        self._inventory = inventory
        self._group = group
        self._only_topic = only_topic
        self._is_last = only_topic is None
        self._planned_at = datetime.now(UTC)

    async def plan(self) -> None:
        """Find the group. This changes nothing.

        Raises:
            ConfigurationError: The group does not exist, or has a live consumer.
        """
        inventory = self._inventory
        group = self._group
        records = await read_records(inventory)
        is_paused = await pauses.paused_by(inventory.app.settings, group) is not None

        recorded = {topic for topic, name in records.own if name == group}
        for topic in [self._only_topic] if self._only_topic else sorted({*inventory.app.topics, *recorded}):
            found = [await self._inspect(backend, topic, is_paused) for backend in inventory.backends_of(topic)]
            on_brokers = [
                remains for remains in found if remains.status is not None or remains.dead_letters or remains.renames
            ]
            self.remains += on_brokers or (found[:1] if topic in recorded else [])

        if not self.remains:
            where = f"topic '{self._only_topic}'" if self._only_topic else "the application's topics"
            problems = "".join(f"; {problem}" for problem in records.problems)
            raise ConfigurationError(f"there is no group '{group}' on {where}; see 'reliamq groups list'{problems}")

        self._is_last |= recorded <= {self._only_topic}
        for topic in dict.fromkeys(remains.topic for remains in self.remains):
            if note := self._describe_declaration(topic):
                self.notes.append(note)
            self.notes += [
                f"service '{service}' has run group '{group}' on topic '{topic}', and creates it again if it still has "
                "its handlers"
                for service in records.other_services((topic, group))
            ]

    async def _inspect(self, backend: Backend, topic: str, is_paused: bool) -> Remains:
        status = await self._inventory.read_status(backend, topic, self._group)
        if consumers := await self._inventory.describe_consumers(backend, status, is_paused=is_paused):
            declaration = self._describe_declaration(topic)
            also = f". Also, {declaration}" if declaration else ""
            raise ConfigurationError(f"{consumers}, so nothing was removed; stop its workers first{also}")

        renames = await find_renames(backend, topic, self._group)
        for rename in renames:
            if rename.step >= Step.SKIPPED:
                raise ConfigurationError(
                    f"the rename of group '{rename.old}' to '{rename.new}' has begun to move messages, and cannot be "
                    "cancelled; run it again first"
                )
        return Remains(topic, backend, status, await read_dead_letters(backend, topic, self._group), renames)

    def _describe_declaration(self, topic: str) -> str | None:
        if self._group not in self._inventory.declared_groups(topic):
            return None

        source = "its handlers" if self._inventory.runs(topic, self._group) else "it from groups="
        return (
            f"the application still declares group '{self._group}' on topic '{topic}', and creates it again when it "
            f"starts; to retire the group, remove {source}"
        )

    async def run(self, *, keep_dead_letters: bool) -> None:
        """Remove the group. Only the dead letters that `plan` has found are deleted.

        Raises:
            ConfigurationError: A consumer has started meanwhile.
        """
        app = self._inventory.app
        group = self._group
        was_renamed = await self._was_renamed()

        for remains in self.remains:
            await delete_group(remains.backend, remains.topic, group)
            if not was_renamed:
                await self._retire(remains)
            for rename in remains.renames:
                await pauses.release(app.settings, rename.old if group == rename.new else rename.new)
                await discard_progress(remains.backend, rename)
            await forget_group(Internals(app).context, remains.topic, group)

            if remains.dead_letters and not keep_dead_letters:
                async with remains.backend.dead_letters() as store:
                    await remove_from(store, remains.dead_letters)

        if self._is_last and not was_renamed:
            is_retired = all(handler.group != group for handler in app.handlers)
            await pauses.release(app.settings, group, by_anyone=is_retired)

    async def _was_renamed(self) -> bool:
        """Return whether the group is paused as the old name of a rename. The next rollback needs that pause too."""
        if await pauses.paused_by(self._inventory.app.settings, self._group) != pauses.BY_RENAME:
            return False

        for remains in self.remains:
            if self._group in retirements_in(await read_entries(members_of(remains.backend)), remains.topic):
                return True
        return not any(remains.renames or self._inventory.runs(remains.topic, self._group) for remains in self.remains)

    async def _retire(self, remains: Remains) -> None:
        """Make the workers of an old release wait, unless the removal only resets the group or cancels a rename."""
        is_cancellation = any(rename.new == self._group for rename in remains.renames)
        if is_cancellation or self._inventory.runs(remains.topic, self._group):
            return

        age = None if remains.status is None else remains.status.oldest_seconds
        since = self._planned_at.timestamp() - (age or 0.0)
        members = members_of(remains.backend)
        retirement = Retirement(since=since, has_moved=len(members) > 1)
        try:
            await change_retirements(members, remains.topic, lambda known: known.setdefault(self._group, retirement))
        except ConfigurationError as error:  # a removal needs no permission to write the metadata
            logger.warning("after a rollback, '%s' would start as a new group: %s", self._group, summarize_error(error))
