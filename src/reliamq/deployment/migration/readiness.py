"""Decides whether every service is ready for the cutover of a topic (M2). Nothing here does I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass

from reliamq.deployment.registry.entries import Registration, Role, services_running
from reliamq.deployment.registry.snapshot import LIVE_SECONDS, Snapshot, is_live
from reliamq.spi import GroupListing

__all__ = ["Readiness"]


@dataclass(frozen=True, slots=True)
class Readiness:
    """The services on both brokers of a migration.

    Attributes:
        target: The metadata of the new broker.
        source: The metadata of the previous broker.
        target_identity: The identity of the new broker.
    """

    target: Snapshot
    source: Snapshot
    target_identity: str

    def of_services(self, topic: str) -> list[str]:
        """Name each running service that uses a topic, and could not follow it to the new broker."""
        registrations = (
            registration for registration in self.source.live_registrations() if topic in registration.topics
        )
        return list(dict.fromkeys(filter(None, map(self._find_problem, registrations))))

    def of_groups(self, topic: str, listing: GroupListing) -> list[str]:
        """Name each group on the previous broker that would not get a topic's messages from the new one."""
        served = {group for registration in self.target.live_registrations() for group in registration.groups}
        reasons = [self._describe_group(topic, name) for name in sorted(listing.names) if (topic, name) not in served]

        if listing.incomplete_reason is not None:
            reasons.append(f"the previous broker's list of groups is incomplete: {listing.incomplete_reason}")
        return reasons

    def notes(self, topics: Collection[str]) -> Iterator[str]:
        """Name the services that were last seen with only the previous broker, and do not delay these topics."""
        latest: dict[str, tuple[float, Registration]] = {}
        for entry in sorted(self.source.registrations.values(), key=lambda entry: entry.written_at):
            latest[entry.value.service] = (self.source.age_of(entry), entry.value)

        moved = {registration.service for registration in self.target.live_registrations()}
        for name, (age, registration) in sorted(latest.items()):
            if registration.role != Role.ONLY or name in moved:
                continue
            if not is_live(registration, age):
                yield f"service '{name}' is not running, and was last seen with only the previous broker"
            elif not set(topics).intersection(registration.topics):
                yield f"service '{name}' still uses only the previous broker, for other topics"

    def _find_problem(self, registration: Registration) -> str | None:
        service = f"in the last {LIVE_SECONDS:.0f} s, service '{registration.service}'"
        if registration.role == Role.ONLY:
            return f"{service} ran with only the previous broker; deploy it with both settings"
        if registration.role == Role.TARGET:
            return f"{service} ran with the two URLs exchanged; use the same settings in all services"
        if not registration.partner:
            return f"{service} ran without having reached the new broker"
        if registration.partner != self.target_identity:
            return f"{service} ran with another new broker; use the same settings in all services"
        return None

    def _describe_group(self, topic: str, group: str) -> str:
        registrations = (entry.value for entry in self.source.registrations.values())
        services = services_running(registrations, (topic, group))
        owner = "".join(f" of service '{name}'" for name in services[:1])
        return (
            f"group '{group}'{owner} has no worker on the new broker; start one with both settings, or remove a "
            "retired group with 'reliamq groups remove'"
        )
