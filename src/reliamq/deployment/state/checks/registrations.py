"""Reads which processes are running, in all services."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from reliamq.deployment.registry.entries import Registration
from reliamq.deployment.registry.identity import with_current_id
from reliamq.deployment.registry.service import identify_service
from reliamq.deployment.registry.sessions import read_current_snapshot
from reliamq.deployment.registry.snapshot import Observed, Snapshot
from reliamq.deployment.state.layout import ConfiguredBroker
from reliamq.runtime.errors import summarize_error
from reliamq.spi import BrokerUnavailable, KeepsMetadata, ReliamqError
from reliamq.stores import Databases

__all__ = ["identify_among", "read_registrations", "read_snapshots"]

logger = logging.getLogger("reliamq.deployment")


async def read_snapshots(broker: ConfiguredBroker, *, raises_outage: bool = False) -> Sequence[Snapshot]:
    """Return the registry of a broker, or both during a migration. An unreadable one is skipped.

    Raises:
        BrokerUnavailable: With `raises_outage`, the current broker does not respond.
    """
    snapshots = []
    for member in broker.members:
        if isinstance(member, KeepsMetadata):
            try:
                snapshots.append(await read_current_snapshot(member))
            except ReliamqError as error:  # the heartbeat reports a missing permission
                if raises_outage and isinstance(error, BrokerUnavailable) and member is broker.members[0]:
                    raise
                logger.debug("cannot read the metadata of %s: %s", member.url, summarize_error(error))
    return snapshots


async def read_registrations(broker: ConfiguredBroker) -> Sequence[Observed[Registration]]:
    """Return the registrations of the processes that run now, or did so a few seconds ago."""
    return [entry for snapshot in await read_snapshots(broker) for entry in snapshot.live_entries()]


async def identify_among(
    entries: Sequence[Observed[Registration]], databases: Databases
) -> tuple[str, Sequence[Registration]]:
    """Return the id of the application's database, and the registrations with ids that can be compared with it."""
    if not entries:
        return "", []

    own = await identify_service(databases, may_write=False)
    return own.database_id, [with_current_id(entry, own) for entry in entries]
