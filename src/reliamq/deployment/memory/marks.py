"""Facts about a topic's groups that every service needs, in one entry of the broker's metadata for each topic."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from hashlib import blake2b

from reliamq.spi import Backend, KeepsMetadata, MetadataEntry

__all__ = ["BrokerMarks", "Marks", "change_marks", "read_marks"]

PREFIX = "groups/"
MAX_REMOVED = 200


@dataclass(slots=True)
class Marks:
    """The marks of one topic. The field names are part of the storage format.

    Attributes:
        removed: When each group was last deleted on purpose, as Unix time.
        started_latest: For each group that is declared with `start="latest"`, whether that has taken effect.
    """

    removed: dict[str, float] = field(default_factory=dict)
    started_latest: dict[str, bool] = field(default_factory=dict)

    def remove(self, group: str, now: float) -> None:
        self.started_latest.pop(group, None)
        self.removed.pop(group, None)
        self.removed = dict([*self.removed.items(), (group, now)][-MAX_REMOVED:])


@dataclass(frozen=True, slots=True)
class BrokerMarks:
    """The marks of all topics of a broker."""

    entries: Mapping[str, MetadataEntry] = field(default_factory=dict)

    def of(self, topic: str) -> Marks:
        entry = self.entries.get(_entry_name(topic))
        stored = {} if entry is None else json.loads(entry.value)
        return Marks(stored.get("removed", {}), stored.get("started_latest", {}))


async def read_marks(backend: Backend) -> BrokerMarks:
    """Return the marks on a single broker. Raises the errors of `reliamq.spi.Metadata.read`."""
    if not isinstance(backend, KeepsMetadata):
        return BrokerMarks()

    async with backend.metadata() as metadata:
        return BrokerMarks(await metadata.read())


async def change_marks(backend: Backend, topic: str, change: Callable[[Marks], None]) -> None:
    """Apply a change atomically. `change` may be called repeatedly. Raises the errors of `reliamq.spi.Metadata`."""
    if not isinstance(backend, KeepsMetadata):
        return

    name = _entry_name(topic)
    async with backend.metadata() as metadata:
        while True:
            entries = await metadata.read()
            marks = BrokerMarks(entries).of(topic)
            change(marks)

            revision = entries[name].revision if name in entries else 0
            if await metadata.write(name, json.dumps(asdict(marks)).encode(), revision=revision):
                return


def _entry_name(topic: str) -> str:
    return PREFIX + blake2b(topic.encode(), digest_size=12).hexdigest()
