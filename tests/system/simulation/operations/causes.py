"""Decides why a message may wait (C17), from what the operator has done. It never asks reliamq.

A message waits in two stages: in its publisher's outbox, and then for its handler. Apart from the causes, each stage
may take `LIMIT_SECONDS`.
"""

from __future__ import annotations

import time
from collections.abc import Iterator

from reliamq import Backoff
from reliamq.deployment.registry.watcher import POLL_SECONDS
from reliamq.settings import RelaySettings
from tests.system.simulation.causes import HEARTBEAT_SECONDS
from tests.system.simulation.operations.applications import AUDIT
from tests.system.simulation.operations.checker import HANDLERS_OF_PUBLISHER
from tests.system.simulation.operations.services import Service
from tests.system.simulation.operations.system import System

REBALANCE_SECONDS = 2 * HEARTBEAT_SECONDS
LIMIT_SECONDS = POLL_SECONDS + REBALANCE_SECONDS + Backoff().first.total_seconds()
"""The workers learn of a change and rebalance, and the handler fails once. Draining a topic must take no longer."""
LEASE_SECONDS = RelaySettings().lease.total_seconds()


def find_waiting(system: System) -> Iterator[tuple[str, str | None]]:
    """Yield each message that lacks an effect, with the cause of its wait, or None."""
    missing = system.checker.missing()
    for publisher in system.services:
        unsent = system.checker.unsent(publisher.name)
        for number in sorted(unsent):
            yield f"message {number} in the outbox of {publisher.name}", _cause_in_outbox(publisher)

        for handler in HANDLERS_OF_PUBLISHER[publisher.name]:
            for number in sorted(missing[handler] - unsent):
                yield f"message {number} for {handler}", _cause_in_broker(system, publisher.peer, handler, number)


def _cause_in_outbox(publisher: Service) -> str | None:
    if not publisher.replicas:
        return "the service is stopped"
    if publisher.dropped_brokers:
        return "a rollback has removed a broker"
    if time.monotonic() < publisher.database.restored_to + LEASE_SECONDS:
        return "a restore may have brought a relay's lease back"
    return None


def _cause_in_broker(system: System, consumer: Service, handler: str, number: int) -> str | None:
    group = AUDIT if handler == AUDIT else consumer.release.group
    if not consumer.replicas:
        return "the service is stopped"
    if consumer.dropped_brokers:
        return "a rollback has removed a broker"
    if group in consumer.groups.paused:
        return "the group is paused"
    if group in consumer.groups.retired:
        return "the group is renamed or removed"
    if (handler, number) in system.checker.undone:
        return "a restore has undone the effect"
    return None
