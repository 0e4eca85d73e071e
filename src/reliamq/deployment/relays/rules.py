"""Compares a relay with the records of the others. Nothing here does I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from math import inf

from reliamq.group_catalog.observation import BY_URL, is_same_broker
from reliamq.stores.progress_table.relays import RelayRecord, StoredRelay

__all__ = ["LIVE_SECONDS", "Conflict", "find_conflicts", "is_live", "is_valid", "must_wait", "overriding_keep"]

LIVE_SECONDS = 45.0
"""A relay that has not renewed its record for this long counts as stopped."""


@dataclass(frozen=True, slots=True)
class Conflict:
    """A relay that sends to an unrelated broker.

    Attributes:
        relay: That relay.
        url: The URL of its broker, without secrets.
        identity: The identity of that broker.
        has_same_url: Whether this process uses that URL too. The broker was wiped, or the URL leads to two servers.
        is_unreachable: Whether that relay could not reach the broker when it wrote its record.
    """

    relay: StoredRelay
    url: str
    identity: str
    has_same_url: bool
    is_unreachable: bool


def is_live(relay: StoredRelay) -> bool:
    return not relay.record.has_stopped and relay.age < LIVE_SECONDS


def is_valid(relay: StoredRelay) -> bool:
    """Return whether a relay runs, or rows that it has sent may still be kept."""
    return is_live(relay) or relay.age < relay.record.keep


def find_conflicts(own: RelayRecord, others: Iterable[StoredRelay], *, is_production: bool) -> list[Conflict]:
    """Return the relays that use an unrelated broker under one of this relay's broker names."""
    conflicts = []
    for other in others:
        for name in sorted(own.brokers.keys() & other.record.brokers.keys()):
            ours = own.brokers[name]
            theirs = other.record.brokers[name]
            if not _have_common_broker(ours.items(), theirs.items(), is_production):
                url, identity = next(iter(theirs.items()))
                has_same_url = not ours.keys().isdisjoint(theirs)
                is_unreachable = theirs.keys() <= set(other.record.unreachable)
                conflicts.append(Conflict(other, url, identity, has_same_url, is_unreachable))
    return conflicts


def _have_common_broker(
    ours: Collection[tuple[str, str]], theirs: Collection[tuple[str, str]], is_production: bool
) -> bool:
    def is_same(url: str, identity: str, other_url: str, other_identity: str) -> bool:
        if not identity or not other_identity:
            return url == other_url
        if identity.startswith(BY_URL) or other_identity.startswith(BY_URL):
            # A user who may not read the identity must still be able to deploy a new host name
            return is_same_broker(identity, [url], other_identity, other_url) if is_production else url == other_url
        return identity == other_identity

    return any(is_same(*our_broker, *their_broker) for our_broker in ours for their_broker in theirs)


def must_wait(own: RelayRecord, conflict: Conflict, *, is_production: bool, was_renewed: bool) -> bool:
    """Return whether a relay must leave the outbox to another one.

    Args:
        own: The relay. Its `started_at` is infinite until it is admitted.
        conflict: The other one.
        is_production: Whether the relay has the production profile.
        was_renewed: Whether it has seen the other relays reach their broker. It then keeps waiting while they restart.
    """
    other = conflict.relay
    if is_production and own.started_at < other.record.started_at:
        return False
    if was_renewed:
        return True
    if conflict.has_same_url:  # after a wipe, the next renewal has the new identity
        return is_live(other) and own.started_at == inf

    may_succeed = is_production and (own.is_networked or not other.record.is_networked)
    return is_live(other) or not may_succeed


def overriding_keep(keep: float, others: Iterable[StoredRelay], *, is_production: bool) -> float:
    """Return the retention of the other relays if it takes precedence over `keep`, and otherwise 0."""
    if is_production:
        others = [other for other in others if is_live(other) and other.record.keep > keep]
    return max((other.record.keep for other in others), default=0.0)
