"""Assigns partitions so that the work of all topics spreads over all workers.

Each subscription is a separate consumer group. Kafka's sticky strategy balances one group, but leaves the partitions
that do not divide evenly with the oldest consumers, which belong to the same workers on every topic. Here, each group's
leader plans those spare partitions for all its subscriptions. Workers with the same subscriptions make the same plan.

Only the leader assigns, so differing plans cost balance but never leave a partition with two owners or none. The
protocol stays `sticky`, with the claim and the worker's name appended to its data, where released versions ignore them.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from aiokafka.cluster import ClusterMetadata
from aiokafka.coordinator.assignors.sticky.sticky_assignor import StickyPartitionAssignor
from aiokafka.coordinator.protocol import ConsumerProtocolMemberAssignment, ConsumerProtocolMemberMetadata

from reliamq.parts.rendezvous import choose_workers
from reliamq_kafka.catalog.declarations import Declarations
from reliamq_kafka.consuming.cooperation import Claim, Terms, holders_of, respect_claims
from reliamq_kafka.consuming.heartbeats import HeartbeatTurns
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import group_id

__all__ = ["Workload", "sticky_assignor"]

CLAIM_PREFIX = b"reliamq claim:"
NAME_PREFIX = b"reliamq worker:"
Members = Mapping[str, ConsumerProtocolMemberMetadata]


def sticky_assignor(
    workload: Workload | None,
    topic: str,
    group: str,
    claim: Callable[[], Claim] = Claim,
    on_terms: Callable[[Terms | None], None] = lambda terms: None,
) -> type:
    """Return the assignor for one consumer. aiokafka keeps an assignor's state in its class.

    Args:
        workload: All subscriptions of this worker.
        topic: The topic.
        group: The name of the group.
        claim: Returns the claim for each attempt to join.
        on_terms: Gets the terms of each assignment, or None if the leader is a released version.
    """

    def _quotas(members: Members, owned: Mapping[str, Collection[int]], partitions: int) -> dict[str, int]:
        planned = workload and workload.quotas(group_id(topic, group), partitions, members)
        return planned or _even_quotas(partitions, {member: owned[member] for member in members})

    class Assignor(StickyPartitionAssignor):  # type: ignore[misc]  # the client has no types
        member_assignment = ()  # with None, the first join would have no data to append to

        @classmethod
        def metadata(cls, topics: Iterable[str]) -> ConsumerProtocolMemberMetadata:
            metadata = super().metadata(topics)
            metadata.user_data += CLAIM_PREFIX + claim().model_dump_json().encode()
            if workload is not None:
                metadata.user_data += NAME_PREFIX + workload.name
            return metadata

        @classmethod
        def on_assignment(cls, assignment: ConsumerProtocolMemberAssignment) -> None:
            super().on_assignment(assignment)
            on_terms(Terms.model_validate_json(assignment.user_data) if assignment.user_data else None)

        @classmethod
        def assign(cls, cluster: ClusterMetadata, members: Members) -> object:
            partitions = cluster.partitions_for_topic(topic) or ()
            claims = _claims_of(members)
            holders = holders_of(claims, partitions)

            owned = {}
            for member, metadata in members.items():
                previous = [part.partition for part in cls.parse_member_metadata(metadata).partitions]
                owned[member] = [number for number, holder in holders.items() if holder == member]
                owned[member] += sorted(set(previous) - holders.keys())

            staying = {member: data for member, data in members.items() if not claims.get(member, Claim()).is_draining}
            quotas = _quotas(staying or members, owned, len(partitions))
            targets = _fill(dict.fromkeys(members, 0) | quotas, owned, partitions)
            groups = 1 if workload is None else workload.size
            assignments = respect_claims(targets, holders, groups, is_cooperative=len(claims) == len(members))
            return {
                member: ConsumerProtocolMemberAssignment(
                    cls.version, [(topic, numbers)] if numbers else [], terms.model_dump_json().encode()
                )
                for member, (numbers, terms) in assignments.items()
            }

    return Assignor


def _claims_of(members: Members) -> dict[str, Claim]:
    """Return the claims by member. Released versions send none."""
    texts = {
        member: (data.user_data or b"").partition(NAME_PREFIX)[0].partition(CLAIM_PREFIX)[2]
        for member, data in members.items()
    }
    return {member: Claim.model_validate_json(text) for member, text in texts.items() if text}


class Workload:
    """The open subscriptions of one worker on one cluster."""

    def __init__(self, settings: KafkaSettings, declarations: Declarations) -> None:
        self._settings = settings
        self._declarations = declarations
        self._id = uuid.uuid4().hex
        self._subscriptions: list[tuple[str, str]] = []
        self.heartbeats = HeartbeatTurns(settings, lambda: self.size)

    @property
    def name(self) -> bytes:
        """Identifies the worker in all its groups. Member ids cannot, because the broker makes one for each group."""
        return (self._settings.member_name or f"{self._id}-{os.getpid()}").encode()

    @property
    def size(self) -> int:
        return len(self._subscriptions)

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


def _even_quotas(partitions: int, owned: Mapping[str, Collection[int]]) -> dict[str, int]:
    """Divide the partitions evenly. The spare ones stay with the members that own the most."""
    members = sorted(owned, key=lambda member: (-len(owned[member]), member))
    quota, spares = divmod(partitions, len(members))
    return {member: quota + (index < spares) for index, member in enumerate(members)}


def _fill(
    quotas: Mapping[str, int], owned: Mapping[str, Sequence[int]], partitions: Iterable[int]
) -> dict[str, list[int]]:
    """Give each member its quota of partitions, with as many of its previous ones as possible, in their order."""
    free = set(partitions)
    assigned = {}
    for member, quota in quotas.items():
        assigned[member] = [number for number in owned[member] if number in free][:quota]
        free.difference_update(assigned[member])

    for member, numbers in assigned.items():
        numbers += [free.pop() for _ in range(quotas[member] - len(numbers))]
    return assigned
