"""Looks up in the databases which messages a group has settled."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from reliamq.history.tracking.groups import Group
from reliamq.history.tracking.reader import summarize_events
from reliamq.history.tracking.tracker import Tracker, divide_by_kind
from reliamq.operations.groups.records import LeaseCopier
from reliamq.spi import Message

__all__ = ["find_recorded"]


async def find_recorded(
    tracker: Tracker, name: str, messages: Sequence[Message], leases: LeaseCopier | None
) -> Collection[int]:
    """Return the indexes of the messages that a group has handled, or whose dead letters were dropped."""
    tenants = {None, *await tracker.sources.tenants()}

    recorded: set[int] = set()
    for kind, indexes in divide_by_kind(tracker.context.databases(), messages).items():
        if kind.tenant not in tenants:
            continue

        ids = [messages[index].id for index in indexes]
        readers = await tracker.readers(kind.tenant)
        group = Group(tracker.context, kind.topic, name, readers)
        group.readers = [reader for reader in readers if reader.source.service is None]

        found = set(await tracker.handled(group, kind, ids))
        for message_id, events in (await tracker._read_events(group, kind, ids)).items():
            if summarize_events(events).dropped is not None:
                found.add(message_id)
        if leases is not None:
            found.update(await leases.copy(kind.topic, kind.type, ids))

        recorded.update(index for index in indexes if messages[index].id in found)
    return recorded
