"""Lists every consumer group on an application's topics."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from reliamq.app import Internals
from reliamq.brokers.groups import BACKFILL_PREFIX, LEFT_BY_BACKFILL, list_broker_groups
from reliamq.deployment.registry.entries import Registration, services_running
from reliamq.group_catalog.queries import ServiceGroups, locally_recorded, services_with_handlers
from reliamq.history.tracking.reader import DATABASE_ERRORS
from reliamq.history.tracking.tracker import open_tracker
from reliamq.monitoring.findings import known_lag
from reliamq.operations.groups.inventory import Inventory, read_registrations
from reliamq.runtime.errors import summarize_error
from reliamq.spi import Backend, GroupStatus, ReliamqError

__all__ = ["GroupEntry", "GroupList", "Records", "list_all_groups", "read_records"]

THIS_APPLICATION = "this application"


@dataclass(frozen=True, slots=True)
class GroupEntry:
    """One group of one topic. The fields are those of the JSON output. A count is None if it is unknown."""

    topic: str
    group: str
    lag: int | None
    dead_letters: int | None
    consumers: int | None
    run_by: Sequence[str]
    declared: bool
    note: str


@dataclass(slots=True)
class GroupList:
    """The groups that were found, and the reasons why there may be more or why a field is unknown."""

    groups: list[GroupEntry] = field(default_factory=list)
    incomplete: list[str] = field(default_factory=list)


@dataclass(slots=True)
class Records:
    """The groups that the databases have recorded, and why some databases could not be read."""

    groups: list[ServiceGroups] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    @property
    def own(self) -> Collection[tuple[str, str]]:
        """The groups in the application's own databases."""
        return locally_recorded(self.groups)

    def other_services(self, key: tuple[str, str]) -> Sequence[str]:
        """Return the names in the setting `services` that have recorded handlers of a group."""
        return sorted(filter(None, services_with_handlers(self.groups, key)))

    def has_run(self, key: tuple[str, str]) -> bool:
        """Return whether the application has had the handlers of a group."""
        return None in services_with_handlers(self.groups, key)


async def read_records(inventory: Inventory) -> Records:
    """Read the groups that the application and the services in its settings have recorded."""
    records = Records()
    async with open_tracker(Internals(inventory.app).history.snapshot()) as tracker:
        for tenant in await tracker.sources.tenants() or [None]:
            try:
                readers = await tracker.readers(tenant)
            except DATABASE_ERRORS as error:
                owner = "the database" if tenant is None else f"the database of tenant '{tenant}'"
                records.problems.append(f"{owner} cannot be read: {summarize_error(error)}")
                continue

            records.groups += [(reader.source.service, reader.groups) for reader in readers]
        records.problems += tracker.problems
    return records


async def list_all_groups(inventory: Inventory, only_topic: str | None) -> GroupList:
    """Return the groups of one topic, or of all current and former topics. An error makes the list incomplete."""
    records = await read_records(inventory)
    topics = [only_topic] if only_topic else sorted({*inventory.app.topics, *(topic for topic, _ in records.own)})
    result = GroupList(incomplete=list(records.problems))

    for backend in inventory.brokers.backends():
        if its_topics := [topic for topic in topics if backend in inventory.backends_of(topic)]:
            await _list_broker(inventory, backend, its_topics, records, result)

    # With several brokers, each of them is asked for a former topic
    found = {(entry.topic, entry.group) for entry in result.groups if entry.consumers is not None}
    entries = {
        (entry.topic, entry.group): entry
        for entry in result.groups
        if entry.consumers is not None or (entry.topic, entry.group) not in found
    }
    return GroupList([entries[key] for key in sorted(entries)], list(dict.fromkeys(result.incomplete)))


async def _list_broker(
    inventory: Inventory, backend: Backend, topics: Sequence[str], records: Records, result: GroupList
) -> None:
    listings = await list_broker_groups(backend, topics)
    problem = None
    registrations: Sequence[Registration] = ()
    try:
        registrations = await read_registrations(backend)
    except (ReliamqError, OSError) as error:
        result.incomplete.append(f"cannot read which services are running: {summarize_error(error)}")

    for topic, listing in listings.items():
        if listing.incomplete_reason is not None:
            result.incomplete.append(f"topic '{topic}' may have more groups: {listing.incomplete_reason}")

        recorded = [group for name, group in records.own if name == topic]
        names = sorted({*listing.names, *inventory.declared_groups(topic), *recorded})
        statuses: Mapping[str, GroupStatus] = {}
        try:
            if names and problem is None:  # otherwise each topic would wait for its own timeout
                statuses = {status.group: status for status in await inventory.read_statuses(backend, topic, names)}
        except (ReliamqError, OSError) as error:
            problem = f"cannot read the status of the groups: {summarize_error(error)}"
            result.incomplete.append(problem)

        for name in names:
            running = services_running(registrations, (topic, name))
            is_missing = problem is None and name not in statuses
            result.groups.append(_entry(inventory, (topic, name), statuses.get(name), running, records, is_missing))


def _entry(
    inventory: Inventory,
    key: tuple[str, str],
    status: GroupStatus | None,
    running: Sequence[str],
    records: Records,
    is_missing: bool,
) -> GroupEntry:
    topic, group = key
    known = [THIS_APPLICATION] if inventory.runs(topic, group) else records.other_services(key)
    run_by = running or known
    is_idle = not run_by and status is not None and not status.members

    notes = []
    if is_missing:
        notes.append("not on the broker")
    if topic not in inventory.app.topics:
        notes.append("the application does not declare the topic")
    if group.startswith(BACKFILL_PREFIX):
        notes.append(LEFT_BY_BACKFILL)
    elif is_idle:
        notes.append("retired: this application has run it" if records.has_run(key) else "no known service runs it")

    return GroupEntry(
        topic,
        group,
        lag=None if status is None else known_lag(status),
        dead_letters=None if status is None else status.dead_letters,
        consumers=None if status is None else len(status.members),
        run_by=run_by,
        declared=group in inventory.declared_groups(topic),
        note="; ".join(notes),
    )
