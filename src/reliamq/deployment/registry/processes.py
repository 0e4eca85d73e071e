"""Lists the services that are registered on the brokers, with their running processes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from reliamq.brokers import brokers_of
from reliamq.brokers.composite import members_of
from reliamq.deployment.registry.entries import Registration, Service
from reliamq.deployment.registry.roster import Process, Roster
from reliamq.deployment.registry.service import share_origin
from reliamq.deployment.registry.sessions import has_metadata, read_current_snapshot
from reliamq.deployment.registry.snapshot import Snapshot, is_live
from reliamq.spi import Backend, KeepsMetadata

__all__ = ["Process", "RegisteredService", "read_registered_services", "registered_services"]

VERSION_WITHOUT_ROSTER = "0.3"

_Aged = tuple[Registration, float]


@dataclass(frozen=True, slots=True)
class RegisteredService:
    """A service that runs, or that has stopped and is still registered.

    Attributes:
        name: Its name. Services with different databases may have the same one.
        database_id: See `Service.database_id`.
        topics: The topics that it declares or publishes.
        groups: The topic and name of each group that it runs, or ran until recently.
        is_live: Whether any of its processes is running.
        processes: The running processes, with the unnamed ones last. A stopped one may remain for two minutes.
    """

    name: str
    database_id: str
    topics: tuple[str, ...]
    groups: tuple[tuple[str, str], ...]
    is_live: bool
    processes: Sequence[Process]


async def read_registered_services(backend: Backend) -> list[RegisteredService]:
    """Return the services on all brokers of an application that store metadata. This changes nothing.

    Raises:
        BrokerUnavailable: One of the brokers does not respond.
        ConfigurationError: The user may not read the metadata.
    """
    snapshots = [
        await read_current_snapshot(member)
        for broker in filter(has_metadata, brokers_of(backend).backends())
        for member in members_of(broker)
        if isinstance(member, KeepsMetadata)
    ]
    return registered_services(snapshots)


def registered_services(snapshots: Iterable[Snapshot]) -> list[RegisteredService]:
    """Return the services in the metadata of one or more brokers, sorted by name."""
    entries = [
        (entry.value, snapshot.age_of(entry)) for snapshot in snapshots for entry in snapshot.registrations.values()
    ]

    by_owner: dict[Service, list[_Aged]] = {}
    for registration, age in sorted(entries, key=lambda entry: (not entry[0].database_id, entry[1])):
        owner = registration.owner
        if owner not in by_owner and (newer := _find_same_service(owner, by_owner)) is not None:
            if not is_live(registration, age):  # left from before a restore, or from an outage of the database
                continue
            if not owner.database_id:
                owner = newer
        by_owner.setdefault(owner, []).append((registration, age))

    services = [_describe(owner, owned) for owner, owned in by_owner.items()]
    return sorted(services, key=lambda service: (service.name, service.database_id))


def _find_same_service(service: Service, known: Collection[Service]) -> Service | None:
    """Return a known service with the same name, unless its database is certainly unrelated."""
    for other in known:
        if other.name == service.name and (
            not service.database_id or share_origin(service.database_id, other.database_id)
        ):
            return other
    return None


def _describe(service: Service, entries: Sequence[_Aged]) -> RegisteredService:
    live = [(registration, age) for registration, age in entries if is_live(registration, age)]
    return RegisteredService(
        service.name,
        service.database_id,
        topics=tuple(sorted({topic for registration, _ in entries for topic in registration.topics})),
        groups=tuple(sorted({group for registration, _ in entries for group in registration.groups})),
        is_live=bool(live),
        processes=_merge(process for entry in live for process in _processes_in(*entry)),
    )


def _processes_in(registration: Registration, age: float) -> Iterable[Process]:
    if not registration.processes:
        return [Process("", ("worker",) if registration.groups else (), VERSION_WITHOUT_ROSTER)]
    return Roster.of(registration, age).ages


def _merge(processes: Iterable[Process]) -> Sequence[Process]:
    """A process has a line for each broker and event loop, and for each step of its startup."""
    roles: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
    for process in processes:
        roles[process.name, process.version].update(process.roles)

    merged = []
    for (name, version), found in roles.items():
        if name and len(found) > 1:
            found.discard("publisher")
        merged.append(Process(name, tuple(sorted(found)), version))
    return tuple(sorted(merged, key=lambda process: (not process.name, process.name, process.version)))
