"""The entries in a broker's metadata, and their stored form."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from hashlib import blake2b
from math import inf
from typing import Any, ClassVar

from reliamq.runtime.stored_json import encode_record
from reliamq.topics.groups import GroupKey

__all__ = ["Leader", "Phase", "Plan", "Registration", "Role", "Route", "ScheduleOwner", "Service", "services_running"]


@dataclass(frozen=True, slots=True)
class _Stored:
    _PREFIX: ClassVar[str]

    @classmethod
    def name_for(cls, key: str) -> str:
        """Return the name of the entry with this key."""
        return cls._PREFIX + key

    @classmethod
    def key_in(cls, name: str) -> str | None:
        """Return the key in the name of an entry, or None if the entry is of another kind."""
        return name.removeprefix(cls._PREFIX) if name.startswith(cls._PREFIX) else None

    def encode(self, written_at: float) -> bytes:
        """Return the stored form, with the Unix time of the write."""
        return encode_record(self, compact=True, written_at=written_at).encode()


@dataclass(frozen=True, slots=True)
class Service:
    """The processes that share a database, or else a name.

    Attributes:
        name: The name for operators.
        database_id: Distinguishes its database from all others, or is empty if it has none or that is unknown.
        moved_at: When that id replaced the one from a former server, on the monotonic clock. `==` ignores it.
    """

    name: str
    database_id: str = ""
    moved_at: float = field(default=-inf, compare=False)


class Role(StrEnum):
    """The setting that names a broker."""

    ONLY = "only"
    """`broker` without `previous_broker`, or an entry of `brokers`."""
    TARGET = "target"
    """`broker`, together with a `previous_broker`."""
    SOURCE = "source"
    """`previous_broker`."""


@dataclass(frozen=True, slots=True)
class Registration(_Stored):
    """Says that processes with this configuration use the broker. They rewrite it as a heartbeat.

    Version 0.3 omits the fields that have a default.

    Attributes:
        service: The name of their service.
        database_id: See `Service.database_id`.
        role: Their `Role` for this broker.
        partner: The identity of their other broker during a migration, or empty if they have not reached it.
        topics: The topics that they declare or publish.
        groups: The topic and name of each group whose handlers they run.
        handled_types: The topic, the name and the message types of each of those groups.
        schedules: The topic and the function of each schedule that they run.
        key_samples: The topic, the message type and the `KeySample` of each type with a key. Only 0.4 writes them.
        key_mismatches: The topics on which they have recently received a message with another key than they declare.
        environment: Their setting `environment`, or empty. It is None for version 0.3, which ignores marks.
        processes: The lines of their `Roster`. It is no part of the configuration, so the key and `==` ignore it.
        key_fields: The topic, the message type and the key's fields, if known, of each type with a key. 0.4 omits it.
        unkeyed_topics: The topics that they publish without a key, although others declare one. 0.4 omits it.
        is_id_unverified: Whether their server has not confirmed `database_id`, which an upgrade may have changed. The
            key and `==` ignore it. 0.4 omits it.
        takeovers: The topic and the name of each group in which they offer to replace workers with fewer types, and
            the age of that offer at the time of the write. The key and `==` ignore it. It is None for version 0.4.
        has_stopped: Whether the last of them has withdrawn. The key and `==` ignore it. 0.4 omits it.
    """

    _PREFIX = "presence/"

    service: str
    database_id: str
    role: str
    partner: str
    topics: tuple[str, ...]
    groups: tuple[tuple[str, str], ...]
    handled_types: tuple[tuple[str, str, tuple[str, ...]], ...] = ()
    schedules: tuple[tuple[str, str], ...] = ()
    key_samples: tuple[tuple[str, str, tuple[Any, ...]], ...] = ()
    key_mismatches: tuple[str, ...] = ()
    environment: str | None = None
    processes: tuple[tuple[Any, ...], ...] = field(default=(), compare=False)
    key_fields: tuple[tuple[str, str, tuple[str, ...]], ...] = ()
    unkeyed_topics: tuple[str, ...] = ()
    is_id_unverified: bool = field(default=False, compare=False)
    takeovers: Sequence[tuple[str, str, float]] | None = field(default=None, compare=False)
    has_stopped: bool = field(default=False, compare=False)

    @property
    def key(self) -> str:
        """The key of the entry. Processes with the same configuration share it."""
        configuration = replace(self, processes=(), is_id_unverified=False, takeovers=None, has_stopped=False)
        return blake2b(configuration.encode(0), digest_size=12).hexdigest()

    @property
    def owner(self) -> Service:
        return Service(self.service, self.database_id)

    def types_of(self, group: GroupKey) -> frozenset[str]:
        """Return the message types that they handle in a group."""
        return next(
            (frozenset(types) for topic, name, types in self.handled_types if (topic, name) == group), frozenset()
        )

    def takeover_ages(self, elapsed: float) -> dict[GroupKey, float]:
        """Return the age of each offer in `takeovers`, `elapsed` seconds after the write."""
        return {(topic, name): age + elapsed for topic, name, age in self.takeovers or ()}

    def stopped(self) -> Registration:
        """Return what remains after the last process. Without types and schedules, it holds up no worker of 0.4."""
        return replace(self, processes=(), handled_types=(), schedules=(), takeovers=(), has_stopped=True)

    def declared_keys(self) -> Iterator[tuple[str, str, tuple[str, ...]]]:
        """Yield the entries of `key_fields`, or their equivalents from version 0.4."""
        yield from self.key_fields
        for topic, message_type, (_, fields_and_checksums) in self.key_samples:
            yield topic, message_type, tuple(name for name, _ in fields_and_checksums)


class Phase(StrEnum):
    """Whether a broker accepts the messages of a topic. `reliamq.deployment.migration.barrier` has the transitions."""

    OPEN = "open"
    """It does."""
    ANNOUNCED = "announced"
    """It does, but publishers must expect a hold."""
    HOLDING = "holding"
    """Publishers wait while the groups finish the earlier messages."""
    RESIZING = "resizing"
    """Publishers wait while partitions are added."""
    CLOSED = "closed"
    """The topic is on another broker."""


class Plan(StrEnum):
    """How far a change of a route is prepared. Publishers get no extended lease on a route with a plan."""

    NONE = "none"
    WAITING = "waiting"
    """Earlier extended leases may still be valid."""
    READY = "ready"
    """They have expired."""


@dataclass(frozen=True, slots=True)
class Route(_Stored):
    """The state of a topic on one broker. A topic has none until its first migration or repartitioning.

    Attributes:
        phase: A `Phase`.
        epoch: Increases whenever the topic moves to another broker or gets more partitions.
        successor: The identity of the broker to which the topic is moving or has moved.
        successor_url: That broker's URL, without secrets.
        partitions: The number of partitions that was last requested, or 0.
        hold_seconds: How long the present hold may last.
        drained: The identities of former brokers that have nothing left of the topic.
        plan: A `Plan`. Versions 0.3 and 0.4 ignore it, and erase it when they write the route.
    """

    _PREFIX = "route/"

    phase: str = Phase.OPEN
    epoch: int = 0
    successor: str = ""
    successor_url: str = ""
    partitions: int = 0
    hold_seconds: float = 0.0
    drained: tuple[str, ...] = ()
    plan: str = Plan.NONE

    @property
    def accepts(self) -> bool:
        """Whether messages may be published."""
        return self.phase in (Phase.OPEN, Phase.ANNOUNCED)

    @property
    def is_changing(self) -> bool:
        return self.phase not in (Phase.OPEN, Phase.CLOSED)


@dataclass(frozen=True, slots=True)
class Leader(_Stored):
    """Names the process that advances the migration for one service. It only prevents duplicate work."""

    _PREFIX = "leader/"

    process: str


@dataclass(frozen=True, slots=True)
class ScheduleOwner(_Stored):
    """Names the service whose runs are on the topic of a schedule.

    Attributes:
        service: The name of the service.
        database_id: See `Service.database_id`.
        function: The qualified name of the scheduled function, or empty if it is unknown.
    """

    _PREFIX = "schedule/"

    service: str
    database_id: str = ""
    function: str = ""


def services_running(registrations: Iterable[Registration], group: GroupKey) -> Sequence[str]:
    """Return the names under which the workers of a group have registered on the broker."""
    return sorted({registration.service for registration in registrations if group in registration.groups})
