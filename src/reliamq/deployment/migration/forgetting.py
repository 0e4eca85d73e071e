"""Takes back the topics of a broker that has handed them to another one, which is gone for good."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from reliamq.deployment.registry.entries import Phase
from reliamq.deployment.registry.sessions import has_metadata, open_session
from reliamq.spi import Backend

__all__ = ["reclaim_topics"]


async def reclaim_topics(backend: Backend, topics: Collection[str], *, dry_run: bool) -> Mapping[str, str]:
    """Open the closed routes of these topics, and return the URL of the broker that each had moved to."""
    if not has_metadata(backend):
        return {}

    async with open_session(backend) as session:
        (watcher,) = session.watchers
        routes = (await watcher.refresh()).routes
        closed = {topic: routes[topic] for topic in sorted(routes.keys() & topics)}
        closed = {topic: entry for topic, entry in closed.items() if entry.value.phase == Phase.CLOSED}

        if not dry_run:
            for topic, entry in closed.items():
                route = replace(
                    entry.value, phase=Phase.OPEN, epoch=entry.value.epoch + 1, successor="", successor_url=""
                )
                await watcher.write_route(topic, route, entry.revision)

    return {topic: entry.value.successor_url for topic, entry in closed.items()}
