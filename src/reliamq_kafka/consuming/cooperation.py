"""Cooperative rebalancing, after KIP-429: a consumer keeps serving its partitions while its group rebalances.

A consumer claims its partitions when it joins. The leader assigns a claimed partition to no other consumer, but marks
it as revoked if it is to move. Its owner drains it and rejoins without it, and that second rebalance moves it.

Both messages travel in the user data of the `sticky` protocol, where released versions ignore them. Such a version
would also ignore the claims as the leader, so a group with one of them rebalances eagerly: it claims nothing.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Mapping

from pydantic import BaseModel

__all__ = ["Claim", "Terms", "holders_of", "respect_claims"]

SPREAD_SECONDS_PER_CONSUMER = 0.006
"""The groups of a worker move their partitions at different times.

A moving partition is paused until its new owner has read its offset and checked its log. If all moved at once, each
would wait behind the requests of all others.
"""
MAX_SPREAD_SECONDS = 1.5


class Claim(BaseModel, frozen=True):
    """What a consumer sends when it joins.

    Attributes:
        generation: The generation of its last assignment. It also makes each request differ from the previous one,
            without which Kafka would start no rebalance.
        partitions: The partitions that it still serves. Those that should move last come first.
        is_draining: Whether its worker is stopping, so that all its partitions should move.
    """

    generation: int = -1
    partitions: tuple[int, ...] = ()
    is_draining: bool = False


class Terms(BaseModel, frozen=True):
    """What the leader sends with an assignment.

    Attributes:
        is_cooperative: Whether all consumers of the group understand claims.
        revoked: The assigned partitions that the consumer must release.
        has_moves: Whether any consumer of the group must release a partition.
        has_peers: Whether the group has other consumers.
        delay_seconds: How long the group waits before the partitions move.
    """

    is_cooperative: bool = False
    revoked: frozenset[int] = frozenset()
    has_moves: bool = False
    has_peers: bool = False
    delay_seconds: float = 0.0


def holders_of(claims: Mapping[str, Claim], partitions: Collection[int]) -> dict[int, str]:
    """Return the member that serves each claimed partition. Of two claims, the later one counts."""
    members = sorted(claims, key=lambda member: claims[member].generation)
    return {number: member for member in members for number in claims[member].partitions if number in partitions}


def respect_claims(
    targets: Mapping[str, Collection[int]], holders: Mapping[int, str], groups: int = 1, *, is_cooperative: bool
) -> dict[str, tuple[list[int], Terms]]:
    """Return each member's partitions and terms, for the next step towards the assignment `targets`.

    `groups` is the number of groups that the same workers rebalance at once.
    """
    spread = min(SPREAD_SECONDS_PER_CONSUMER * groups * len(targets), MAX_SPREAD_SECONDS) if is_cooperative else 0.0
    delay = random.uniform(0, spread)  # noqa: S311  # not for security
    moving = {
        number for member, numbers in targets.items() for number in numbers if holders.get(number, member) != member
    }

    assignments = {}
    for member, numbers in targets.items():
        revoked = frozenset(number for number in moving if holders[number] == member)
        terms = Terms(
            is_cooperative=is_cooperative,
            revoked=revoked,
            has_moves=bool(moving),
            has_peers=len(targets) > 1,
            delay_seconds=delay if moving else 0.0,
        )
        assignments[member] = sorted(set(numbers) - moving | revoked), terms
    return assignments
