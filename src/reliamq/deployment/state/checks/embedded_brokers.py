"""Checks whether anything is left on a former embedded broker, whose file can be read without credentials."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace

from reliamq.backends import open_backend
from reliamq.brokers.groups import list_broker_groups
from reliamq.deployment.migration.leftovers import describe_pending, find_dead_letters
from reliamq.deployment.state.changes import FormerBroker
from reliamq.deployment.state.checks.former_brokers import read_routes
from reliamq.group_catalog.observation import identify
from reliamq.runtime.errors import summarize_error
from reliamq.spi import Backend, ReliamqError

__all__ = ["inspect_embedded_brokers"]

logger = logging.getLogger("reliamq.deployment")


async def inspect_embedded_brokers(former: Sequence[FormerBroker]) -> Sequence[FormerBroker]:
    """Return the same brokers. Each embedded one that is certainly empty has `is_drained` or `is_empty_but_used`."""
    return [await _inspect(broker) for broker in former]


async def _inspect(broker: FormerBroker) -> FormerBroker:
    if not broker.is_abandoned or not broker.url.lower().startswith("embedded:"):
        return broker

    try:
        backend = open_backend(broker.url)
        if (reason := await _describe_leftovers(backend, broker)) is None:
            is_used = any((await read_routes(backend)).live_registrations())
            return replace(broker, is_drained=not is_used, is_empty_but_used=is_used)
    except (ReliamqError, OSError) as error:
        reason = f"it cannot be read: {summarize_error(error)}"

    logger.info("%s does not count as drained: %s", broker.url, reason)
    return broker


async def _describe_leftovers(backend: Backend, broker: FormerBroker) -> str | None:
    """Return why a broker may still have messages of its topics, or None if it has none."""
    # The groups come first, because the other requests would create a missing file
    listings = await list_broker_groups(backend, broker.topics)
    if not any(listing.names for listing in listings.values()) or await identify(backend) != broker.identity:
        return "its file is missing, unreadable or replaced, or has no groups"

    # In this order, because a pending message may become a dead letter
    for topic, reasons in (await describe_pending(backend, listings)).items():
        if reasons:
            return f"topic '{topic}', {reasons[0]}"

    async with backend.dead_letters() as dead_letters:
        return "it has dead letters" if await find_dead_letters(dead_letters, broker.topics) else None
