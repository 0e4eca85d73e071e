"""Leaves out the retired groups that exist only because a publisher still has them in `groups=`."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from math import inf

from reliamq.brokers.composite import members_of
from reliamq.group_catalog.retirements import read_entries, retirements_in
from reliamq.history.context import HistoryContext
from reliamq.history.tracking.groups import Group
from reliamq.history.tracking.reader import ServiceReader
from reliamq.runtime.errors import summarize_error
from reliamq.spi import ReliamqError

__all__ = ["without_retired"]

logger = logging.getLogger("reliamq.history")


async def without_retired(
    context: HistoryContext, topic: str, groups: Sequence[Group], readers: Sequence[ServiceReader]
) -> Sequence[Group]:
    """Return the other groups. The broker must confirm a retirement, because an unknown service may have undone it."""
    candidates = {
        group.name
        for group in groups
        if not group.has_service and any(reader.groups.of(topic, group.name).retired_at > -inf for reader in readers)
    }
    if not candidates:
        return groups

    try:
        retirements = retirements_in(await read_entries(members_of(context.brokers.backend_for(topic))), topic)
    except ReliamqError as error:  # the groups are then reported as unchecked
        logger.debug("cannot read the retired groups of topic '%s': %s", topic, summarize_error(error))
        return groups

    retired = candidates & retirements.keys()
    return [group for group in groups if group.name not in retired]
