"""Reads which processes are running, in all services."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from reliamq.deployment.memory.layout import Site
from reliamq.deployment.registry.entries import Presence
from reliamq.deployment.registry.snapshot import Snapshot, read_snapshot
from reliamq.runtime.errors import summarize_error
from reliamq.spi import KeepsMetadata, ReliamqError

__all__ = ["read_presences", "read_snapshots"]

logger = logging.getLogger("reliamq.deployment")


async def read_snapshots(site: Site) -> Sequence[Snapshot]:
    """Return the registry of each broker of a site that can be read."""
    snapshots = []
    for member in site.members:
        if isinstance(member, KeepsMetadata):
            try:
                snapshots.append(await read_snapshot(member))
            except ReliamqError as error:  # the heartbeat reports a missing permission
                logger.debug("cannot read the metadata of %s: %s", member.url, summarize_error(error))
    return snapshots


async def read_presences(site: Site) -> Sequence[Presence]:
    """Return the presences of the processes that run now, or did so a few seconds ago."""
    return [presence for snapshot in await read_snapshots(site) for presence in snapshot.live_presences()]
