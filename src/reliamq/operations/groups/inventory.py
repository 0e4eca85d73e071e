"""Reads what the brokers have for consumer groups, whichever service has declared them."""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from contextlib import aclosing
from dataclasses import replace

from reliamq.app import Reliamq
from reliamq.brokers import brokers_of, is_external, open_group_reader, with_external_topics
from reliamq.brokers.composite import CompositeBackend, members_of
from reliamq.deployment.registry.entries import Registration, services_running
from reliamq.deployment.registry.snapshot import LIVE_SECONDS, read_snapshot
from reliamq.parts.paging import scan_of
from reliamq.spi import (
    Backend,
    ConfigurationError,
    DeadLetterRecord,
    DeletesGroups,
    GroupSpec,
    GroupStatus,
    KeepsCheckpoints,
    KeepsMetadata,
    NotSupported,
    TopicSpec,
    return_topic,
)

__all__ = ["Inventory", "delete_group", "read_dead_letters", "read_registrations", "renew_checkpoint"]


class Inventory:
    """The topics of an application on their brokers. The application is not opened, which would declare its groups.

    Attributes:
        app: The application.
        brokers: Its brokers, configured for its external topics.
    """

    def __init__(self, app: Reliamq) -> None:
        self.app = app
        self.brokers = brokers_of(with_external_topics(app.backend, app.topics.values()))
        self._specs = {spec.name: spec for spec in app.specs()}

    def backends_of(self, topic: str) -> Sequence[Backend]:
        """Return the broker of a topic, or all brokers if the application does not know which has it."""
        backend = self.brokers.backend_for(topic)
        return [backend] if topic in self._specs else self.brokers.backends()

    def own_backend(self, topic: str, action: str) -> Backend:
        """Return the one broker of a topic that reliamq owns. Raises NotSupported for any other topic."""
        backend = self.brokers.backend_for(topic)
        if isinstance(backend, CompositeBackend):
            raise NotSupported(
                f"cannot {action} during a broker migration; remove previous_broker when 'reliamq status' allows it"
            )
        if is_external(self.app.backend, self.app.topics[topic]):
            raise NotSupported(
                f"cannot {action} on topic '{topic}', because it is external, so its messages cannot be traced by id; "
                "set the group's position with the broker's own tools"
            )
        return backend

    def spec_of(self, topic: str, *groups: GroupSpec) -> TopicSpec:
        """Return the specification of a topic with only these groups."""
        return replace(self._specs.get(topic) or TopicSpec(topic), groups=groups)

    def declared_groups(self, topic: str) -> Collection[str]:
        """Return the groups that the application declares whenever it opens."""
        return [group.name for group in self._specs[topic].groups] if topic in self._specs else []

    def runs(self, topic: str, group: str) -> bool:
        """Return whether the application has a handler for a group."""
        return any((handler.topic.name, handler.group) == (topic, group) for handler in self.app.handlers)

    async def read_statuses(self, backend: Backend, topic: str, groups: Collection[str]) -> Sequence[GroupStatus]:
        """Return the status of those groups that exist. The lag on an external topic includes its return topic.

        Raises:
            NotSupported: The backend does not report the status of groups.
        """
        specs = [self.spec_of(topic, *map(GroupSpec, groups))]
        if specs[0].foreign is not None:
            specs.append(self.spec_of(return_topic(topic), *specs[0].groups))

        async with open_group_reader(backend, specs) as read:
            statuses = await read()
        if statuses is None:
            raise NotSupported(f"backend '{backend.name}' does not report the lag and the consumers of its groups")

        returned = {status.group: status for status in statuses if status.topic != topic}
        return [_add_returned(status, returned.get(status.group)) for status in statuses if status.topic == topic]

    async def read_status(self, backend: Backend, topic: str, group: str) -> GroupStatus | None:
        """Return the status of a group, or None if it does not exist."""
        return next(iter(await self.read_statuses(backend, topic, [group])), None)

    async def describe_consumers(
        self, backend: Backend, status: GroupStatus | None, *, is_paused: bool, is_suspended: bool = False
    ) -> str | None:
        """Say which consumers a group has, or return None. The workers of a suspended group are no consumers."""
        if status is None:
            return None

        subject = f"group '{status.group}' of topic '{status.topic}'"
        if status.members:
            return f"{subject} has live consumers ({', '.join(member.name for member in status.members)})"

        # A broker may not notice a paused consumer, or one that has not answered in time
        is_uncertain = is_paused or (backend.capabilities.networked and "members" in status.estimates)
        registrations = await read_registrations(backend) if is_uncertain and not is_suspended else ()
        if services := services_running(registrations, (status.topic, status.group)):
            return f"{subject} has workers in {', '.join(services)} (a killed one counts for {LIVE_SECONDS:g} s)"
        return None


def _add_returned(status: GroupStatus, returned: GroupStatus | None) -> GroupStatus:
    if returned is None:
        return status
    return replace(
        status, unfinished=status.unfinished + returned.unfinished, retrying=status.retrying + returned.retrying
    )


async def read_registrations(backend: Backend) -> Sequence[Registration]:
    """Return the registrations of the processes that are using a broker."""
    members = [member for member in members_of(backend) if isinstance(member, KeepsMetadata)]
    return [registration for member in members for registration in (await read_snapshot(member)).live_registrations()]


async def read_dead_letters(backend: Backend, topic: str, group: str) -> Sequence[DeadLetterRecord]:
    """Return all dead letters of a group, oldest first."""
    async with backend.dead_letters() as store, aclosing(scan_of(store, topic, group)) as pages:
        records = [record async for page in pages for record in page]
    return sorted(records, key=lambda record: record.died_at)


async def delete_group(backend: Backend, topic: str, group: str) -> None:
    """See `reliamq.spi.DeletesGroups.delete_group`."""
    if not isinstance(backend, DeletesGroups):
        raise ConfigurationError(f"backend '{backend.name}' cannot delete groups; use the broker's own tools")
    await backend.delete_group(topic, group)


async def renew_checkpoint(backend: Backend, topic: str, group: str) -> None:
    """Give a recreated group a checkpoint after those that the database remembers, so that no loss is reported."""
    if isinstance(backend, KeepsCheckpoints):
        async with backend.checkpoints() as checkpoints:
            await checkpoints.write([(topic, group)], int(time.time() * 500) * 2)  # an odd value would be reserved
