"""The parsed metadata of a broker at one moment."""

from __future__ import annotations

import json
import logging
import math
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from reliamq.deployment.registry.entries import Leader, Registration, Route, ScheduleOwner
from reliamq.deployment.registry.marks import mark_in
from reliamq.runtime.stored_json import decode_record
from reliamq.spi import KeepsMetadata, MetadataEntry

__all__ = [
    "HEARTBEAT_SECONDS",
    "LIVE_SECONDS",
    "TAKEOVER_SECONDS",
    "Observed",
    "Snapshot",
    "is_live",
    "parse",
    "read_snapshot",
]

logger = logging.getLogger("reliamq.deployment")


HEARTBEAT_SECONDS = 7.0
"""A registration is rewritten when it is older than this."""
LIVE_SECONDS = 20.0
"""A registration that is older than this has no running process."""
TAKEOVER_SECONDS = 8.0
"""An offer in `Registration.takeovers` lasts this long. Its worker renews it after each regular read."""


@dataclass(frozen=True, slots=True)
class Observed[T]:
    """An entry that was read. Times are on this process's monotonic clock.

    Attributes:
        value: The entry.
        stored: Its stored form and revision.
        seen_at: When this process first had this revision. The write is certainly older.
        written_at: About when it was written. It relies on the writer's clock only if the change was not observed.
    """

    value: T
    stored: MetadataEntry
    seen_at: float
    written_at: float

    @property
    def revision(self) -> int:
        return self.stored.revision


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The entries of a broker.

    Attributes:
        read_at: When the read began, on the monotonic clock.
        registrations: The registrations, by `Registration.key`.
        routes: The routes, by topic.
        leaders: The leaders, by service.
        schedule_owners: The owners of schedules, by topic.
        entries: All entries in their stored form, by name.
        environment: The name with which the broker is marked, if any.
    """

    read_at: float
    registrations: Mapping[str, Observed[Registration]] = field(default_factory=dict)
    routes: Mapping[str, Observed[Route]] = field(default_factory=dict)
    leaders: Mapping[str, Observed[Leader]] = field(default_factory=dict)
    schedule_owners: Mapping[str, Observed[ScheduleOwner]] = field(default_factory=dict)
    entries: Mapping[str, MetadataEntry] = field(default_factory=dict)
    environment: str | None = None

    def age_of[T](self, entry: Observed[T]) -> float:
        """Return how many seconds old an entry was when it was read."""
        return max(0.0, self.read_at - entry.written_at)

    def live_registrations(self) -> Iterator[Registration]:
        """Yield the registrations of running processes."""
        return (entry.value for entry in self.live_entries())

    def live_entries(self) -> Iterator[Observed[Registration]]:
        """Yield the same registrations with the times of their heartbeats."""
        return (entry for entry in self.registrations.values() if is_live(entry.value, self.age_of(entry)))

    def route_of(self, topic: str) -> Route | None:
        entry = self.routes.get(topic)
        return None if entry is None else entry.value


def is_live(registration: Registration, age: float) -> bool:
    """Return whether a registration that was written `age` seconds ago has a running process."""
    return age < LIVE_SECONDS and not registration.has_stopped


async def read_snapshot(backend: KeepsMetadata) -> Snapshot:
    """Connect, and read a broker's entries once. This changes nothing. Raises the errors of `Metadata.read`."""
    async with backend.metadata() as metadata:
        started = time.monotonic()
        return parse(await metadata.read(), started)


def parse(entries: Mapping[str, MetadataEntry], read_at: float, previous: Snapshot | None = None) -> Snapshot:
    """Return the snapshot of a read that has just ended. `previous` is that of the read before."""
    earlier = previous or Snapshot(-math.inf)
    return Snapshot(
        read_at,
        _parse_kind(Registration, entries, earlier.registrations, earlier.read_at),
        _parse_kind(Route, entries, earlier.routes, earlier.read_at),
        _parse_kind(Leader, entries, earlier.leaders, earlier.read_at),
        _parse_kind(ScheduleOwner, entries, earlier.schedule_owners, earlier.read_at),
        entries=dict(entries),
        environment=mark_in(entries),
    )


def _parse_kind[E: (Registration, Route, Leader, ScheduleOwner)](
    kind: type[E],
    entries: Mapping[str, MetadataEntry],
    earlier: Mapping[str, Observed[E]],
    earlier_read_at: float,
) -> dict[str, Observed[E]]:
    now = time.monotonic()
    parsed: dict[str, Observed[E]] = {}

    for name, stored in entries.items():
        if (key := kind.key_in(name)) is None:
            continue

        known = earlier.get(key)
        if known is not None and known.stored == stored:
            parsed[key] = known
            continue

        try:
            fields = json.loads(stored.value)
            age = max(0.0, time.time() - fields["written_at"])
            parsed[key] = Observed(decode_record(kind, fields), stored, now, max(now - age, earlier_read_at))
        except (ValueError, TypeError, KeyError) as error:
            logger.warning("ignoring the malformed entry %r in the broker's metadata: %r", name, error)

    return parsed
