"""Assigns partitions so that the work of all topics spreads over all workers.

Each subscription is a separate consumer group. Kafka's sticky strategy balances one group, but leaves the partitions
that do not divide evenly with the oldest consumers, which belong to the same workers on every topic. Here, each group's
leader plans those spare partitions for all its subscriptions. Workers with the same subscriptions make the same plan.

Only the leader assigns, so differing plans cost balance but never leave a partition with two owners or none. The
protocol stays `sticky`, with the worker's name appended to its data, where released versions ignore it.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

from aiokafka.cluster import ClusterMetadata
from aiokafka.coordinator.assignors.sticky.sticky_assignor import StickyPartitionAssignor
from aiokafka.coordinator.protocol import ConsumerProtocolMemberAssignment, ConsumerProtocolMemberMetadata

from reliamq.parts.rendezvous import choose_workers
from reliamq_kafka.catalog.declarations import Declarations
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import group_id

__all__ = ["Workload", "sticky_assignor"]

NAME_PREFIX = b"reliamq worker:"
Members = Mapping[str, ConsumerProtocolMemberMetadata]


def sticky_assignor(workload: Workload | None, topic: str, group: str) -> type:
    """Return the assignor for one consumer. aiokafka keeps an assignor's state in its class."""

    class Assignor(StickyPartitionAssignor):  # type: ignore[misc]  # the client has no types
        member_assignment = ()  # with None, the first join would have no data to append the name to

        @classmethod
        def metadata(cls, topics: Iterable[str]) -> ConsumerProtocolMemberMetadata:
            metadata = super().metadata(topics)
            if workload is not None:
                metadata.user_data += NAME_PREFIX + workload.name
            return metadata

        @classmethod
        def assign(cls, cluster: ClusterMetadata, members: Members) -> object:
            partitions = cluster.partitions_for_topic(topic) or ()
            quotas = workload and workload.quotas(group_id(topic, group), len(partitions), members)
            if not quotas:
                return super().assign(cluster, members)

            owned = {
                member: [part.partition for part in cls.parse_member_metadata(metadata).partitions]
                for member, metadata in members.items()
            }
            return {
                member: ConsumerProtocolMemberAssignment(cls.version, [(topic, numbers)] if numbers else [], b"")
                for member, numbers in _fill(quotas, owned, partitions).items()
            }

    return Assignor


class Workload:
    """The open subscriptions of one worker on one cluster."""

    def __init__(self, settings: KafkaSettings, declarations: Declarations) -> None:
        self._settings = settings
        self._declarations = declarations
        self._id = uuid.uuid4().hex
        self._subscriptions: list[tuple[str, str]] = []

    @property
    def name(self) -> bytes:
        """Identifies the worker in all its groups. Member ids cannot, because the broker makes one for each group."""
        return (self._settings.member_name or f"{self._id}-{os.getpid()}").encode()

    @contextmanager
    def including(self, topic: str, group: str) -> Iterator[None]:
        self._subscriptions.append((topic, group))
        try:
            yield
        finally:
            self._subscriptions.remove((topic, group))

    def quotas(self, group: str, partitions: int, members: Members) -> dict[str, int] | None:
        """Return how many partitions each member of a consumer group gets, or None if there is nothing to plan."""
        declared = self._declarations.topics
        counts = {
            group_id(topic, name): declared[topic].partitions if topic in declared else partitions
            for topic, name in self._subscriptions
        }
        counts[group] = partitions

        names = {member: (data.user_data or b"").partition(NAME_PREFIX)[2].hex() for member, data in members.items()}
        workers = set(names.values()) - {""}
        if len(counts) == 1 or len(workers) < len(members):  # released versions send no name
            return None

        remainders = {name: count % len(workers) for name, count in counts.items()}
        spares = choose_workers(remainders, dict.fromkeys(workers, sum(remainders.values()) // len(workers)))
        return {member: partitions // len(workers) + (name in spares[group]) for member, name in names.items()}


def _fill(
    quotas: Mapping[str, int], owned: Mapping[str, Iterable[int]], partitions: Iterable[int]
) -> dict[str, list[int]]:
    """Give each member its quota of partitions, with as many of its previous ones as possible."""
    free = set(partitions)
    assigned = {}
    for member, quota in quotas.items():
        assigned[member] = sorted(free.intersection(owned[member]))[:quota]
        free.difference_update(assigned[member])

    for member, numbers in assigned.items():
        numbers += [free.pop() for _ in range(quotas[member] - len(numbers))]
    return assigned
