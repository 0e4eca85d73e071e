"""Follows one consumer through the rebalances of its group, and decides whether each is cooperative or eager."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from typing import Protocol

import aiokafka
from aiokafka import TopicPartition

from reliamq_kafka.consuming.cooperation import Claim, Terms
from reliamq_kafka.wire.private.consumer import Consumer
from reliamq_kafka.wire.private.coordinator import member_id_of, request_rejoin

__all__ = ["Listener"]


class Rebalancing(Protocol):
    """The part of `reliamq_kafka.consuming.membership.Membership` that a listener calls."""

    async def release_drained(self, listener: Listener) -> None: ...

    async def release_all(self, listener: Listener) -> None: ...

    def claim(self, listener: Listener) -> Claim: ...

    def on_assigned(self, listener: Listener, assigned: set[int]) -> None: ...


class Listener(aiokafka.ConsumerRebalanceListener):  # type: ignore[misc]  # the client has no types
    """Forwards the rebalance callbacks of one consumer and its assignor to its membership.

    Attributes:
        terms: Those of the latest assignment, or None if its leader is a released version.
        member_id: The id under which the consumer has served its partitions without interruption, if it has.
        joining_since: When the running cooperative rebalance began, in monotonic seconds.
        has_joined: Set when that rebalance ends.
        is_draining: Whether the consumer has told its group that its worker is stopping.
        leaving: Whether the consumer is leaving its group, so that its last commit must not be blocked.
        has_left: Whether further callbacks are ignored.
    """

    consumer: Consumer

    def __init__(self, membership: Rebalancing) -> None:
        self._membership = membership
        self._has_new_moves = False
        self.terms: Terms | None = None
        self.member_id: str | None = None
        self.joining_since: float | None = None
        self.has_joined = asyncio.Event()
        self.is_draining = False
        self.leaving = False
        self.has_left = False

    @property
    def is_continuous(self) -> bool:
        """Whether no other consumer can have been given this consumer's partitions."""
        return bool(self.member_id) and self.member_id == member_id_of(self.consumer)

    @property
    def is_cooperative(self) -> bool:
        """Whether the consumer may serve its partitions during the next rebalance."""
        return self.is_continuous and self.terms is not None and self.terms.is_cooperative

    @property
    def has_peers(self) -> bool:
        return self.terms is not None and self.terms.has_peers

    @property
    def revoked(self) -> frozenset[int]:
        """The assigned partitions that are to move."""
        return frozenset() if self.terms is None else self.terms.revoked

    def claim(self) -> Claim:
        return Claim() if self.has_left else self._membership.claim(self)

    def on_terms(self, terms: Terms | None) -> None:
        had_moves = self.terms is not None and self.terms.has_moves
        self._has_new_moves = terms is not None and terms.has_moves and not had_moves
        self.terms = terms

    async def on_partitions_revoked(self, revoked: Collection[TopicPartition]) -> None:
        if self.has_left:
            return

        if self.is_cooperative and not self.leaving:
            self.joining_since = time.monotonic()
            self.has_joined.clear()
            await self._membership.release_drained(self)
        else:
            await self._membership.release_all(self)

    async def on_partitions_assigned(self, assigned: Collection[TopicPartition]) -> None:
        self.joining_since = None
        self.has_joined.set()
        self.consumer.pause(*assigned)  # until the fetch task has opened the new ones
        if self.has_left:
            return

        self._membership.on_assigned(self, {part.partition for part in assigned})
        if self._has_new_moves and self.is_cooperative and not self.leaving:
            request_rejoin(self.consumer)  # the second rebalance would otherwise wait for this consumer's heartbeat
