"""Facts about a topic's groups that every service needs, in one entry of the broker's metadata for each topic."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b

from reliamq.runtime.stored_json import decode_record, encode_record
from reliamq.spi import Backend, KeepsMetadata, MetadataEntry

__all__ = ["BrokerTags", "GroupTags", "change_tags", "read_tags"]

PREFIX = "groups/"
MAX_REMOVED = 200


@dataclass(slots=True)
class GroupTags:
    """The tags of one topic. The field names are part of the storage format.

    Attributes:
        removed: When each group was last deleted on purpose, as Unix time.
        started_latest: For each group that is declared with `start="latest"`, whether that has taken effect.
        recorded: The groups in `removed` whose command has also updated `retirements`. Version 0.3 erases this.
    """

    removed: dict[str, float] = field(default_factory=dict)
    started_latest: dict[str, bool] = field(default_factory=dict)
    recorded: list[str] = field(default_factory=list)

    def remove(self, group: str, now: float) -> None:
        self.started_latest.pop(group, None)
        self.removed.pop(group, None)
        self.removed = dict([*self.removed.items(), (group, now)][-MAX_REMOVED:])
        self.recorded = sorted(self.removed.keys() & {*self.recorded, group})


@dataclass(frozen=True, slots=True)
class BrokerTags:
    """The tags of all topics of a broker."""

    entries: Mapping[str, MetadataEntry] = field(default_factory=dict)

    def of(self, topic: str) -> GroupTags:
        entry = self.entries.get(_entry_name(topic))
        return GroupTags() if entry is None else decode_record(GroupTags, entry.value)


async def read_tags(backend: Backend) -> BrokerTags:
    """Return the tags on a single broker. Raises the errors of `reliamq.spi.Metadata.read`."""
    if not isinstance(backend, KeepsMetadata):
        return BrokerTags()

    async with backend.metadata() as metadata:
        return BrokerTags(await metadata.read())


async def change_tags(backend: Backend, topic: str, change: Callable[[GroupTags], None]) -> None:
    """Apply a change atomically. `change` may be called repeatedly. Raises the errors of `reliamq.spi.Metadata`."""
    if not isinstance(backend, KeepsMetadata):
        return

    name = _entry_name(topic)
    async with backend.metadata() as metadata:
        while True:
            entries = await metadata.read()
            tags = BrokerTags(entries).of(topic)
            change(tags)

            revision = entries[name].revision if name in entries else 0
            if await metadata.write(name, encode_record(tags).encode(), revision=revision):
                return


def _entry_name(topic: str) -> str:
    return PREFIX + blake2b(topic.encode(), digest_size=12).hexdigest()
