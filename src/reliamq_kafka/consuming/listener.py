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

PROMPT_REJOINS = 3
"""How many times in succession a consumer rejoins at once while partitions are to move.

One is usually enough, but an owner misses its assignment if another consumer rejoins before it has asked for it.
"""


class Rebalancing(Protocol):
    """The part of `reliamq_kafka.consuming.membership.Membership` that a listener calls."""

    async def release_drained(self, listener: Listener) -> None: ...

    async def release_all(self, listener: Listener) -> None: ...

    def claim(self, listener: Listener) -> Claim: ...

    def on_assigned(self, listener: Listener, assigned: set[int]) -> None: ...

    def on_revoked(self, revoked: Collection[int]) -> None: ...


class Listener(aiokafka.ConsumerRebalanceListener):  # type: ignore[misc]  # the client has no types
    """Forwards the rebalance callbacks of one consumer and its assignor to its membership.

    Attributes:
        terms: Those of the latest assignment, or None if its leader is a released version.
        revoked: The assigned partitions that are to move now.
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
        self._rebalances_with_moves = 0  # in succession
        self._moves_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self.terms: Terms | None = None
        self.revoked = frozenset[int]()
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
    def has_delayed_moves(self) -> bool:
        return self._timer is not None

    def claim(self) -> Claim:
        return Claim() if self.has_left else self._membership.claim(self)

    def on_terms(self, terms: Terms | None) -> None:
        self.terms = terms
        if terms is None or not terms.has_moves:
            self._rebalances_with_moves = 0
            self._moves_at = 0.0
        else:
            if not self._rebalances_with_moves:  # further rebalances must not extend the delay
                self._moves_at = time.monotonic() + terms.delay_seconds
            self._rebalances_with_moves += 1
        self.revoked = terms.revoked if terms is not None and time.monotonic() >= self._moves_at else frozenset()

    async def on_partitions_revoked(self, revoked: Collection[TopicPartition]) -> None:
        if self.has_left:
            return

        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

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
        if self.terms is not None and self.terms.has_moves:
            delay = self._moves_at - time.monotonic()
            self._timer = asyncio.get_running_loop().call_later(delay, self._start_moves, self.terms)

    def _start_moves(self, terms: Terms) -> None:
        self._timer = None
        self.revoked = terms.revoked
        if self.leaving or not self.is_cooperative:
            return

        self._membership.on_revoked(self.revoked)
        is_about_to_leave = self.is_draining and self.revoked
        if self._rebalances_with_moves <= PROMPT_REJOINS and not is_about_to_leave:
            request_rejoin(self.consumer)  # the next rebalance would otherwise wait for this consumer's heartbeat
