"""Records which groups were renamed or removed, in one entry of the broker's metadata for each topic.

A release that is rolled back declares such a group again, which makes it a new group with the old name. These entries
are separate from `tags`, in which version 0.3 erases unknown fields.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from hashlib import blake2b

from reliamq.group_catalog.tags import BrokerTags
from reliamq.runtime.stored_json import decode_record, encode_record
from reliamq.spi import Backend, KeepsMetadata, MetadataEntry

__all__ = [
    "Entries",
    "Retirement",
    "Retirements",
    "change_retirements",
    "read_entries",
    "record_migration",
    "record_rename",
    "retirements_in",
]

PREFIX = "retired/"
MAX_GROUPS = 200

Entries = Mapping[str, MetadataEntry]
"""The metadata of one broker."""


@dataclass(frozen=True, slots=True)
class Retirement:
    """Why a group no longer exists. The field names are part of the storage format.

    Attributes:
        successor: The present name of a renamed group, or empty for a removed one.
        since: The Unix time before which a removed group had finished its messages.
        has_moved: Whether the topic has been on several brokers since.
    """

    successor: str = ""
    since: float = 0.0
    has_moved: bool = False


Retirements = dict[str, Retirement]
"""The retired groups of a topic, by name."""


@dataclass(frozen=True, slots=True)
class _TopicEntry:
    groups: Retirements
    written_at: float


def retirements_in(brokers: Sequence[Entries], topic: str) -> Retirements:
    """Return the retired groups of a topic. Of the two brokers of a migration, the newer entry counts."""
    stored = _newest(brokers, topic)
    outdated = {  # version 0.3 has deleted these since, probably to rename them back
        name
        for tags in (BrokerTags(entries).of(topic) for entries in brokers if stored.groups)
        for name, removed_at in tags.removed.items()
        if removed_at > stored.written_at and name not in tags.recorded
    }
    return {name: retirement for name, retirement in stored.groups.items() if retirement.successor not in outdated}


def record_rename(old: str, new: str, retirements: Retirements) -> None:
    """Retire the old name in place of the new one. A removed group stays removed under its new name."""
    previous = retirements.pop(old, None)
    if previous is None or previous.successor != new:
        retirements.pop(new, None)
    if previous is not None and not previous.successor:
        retirements[new] = previous

    earlier_names = [name for name, retirement in retirements.items() if retirement.successor == old]
    retirements.update(dict.fromkeys([*earlier_names, old], Retirement(new)))


def record_migration(retirements: Retirements) -> None:
    retirements.update({name: replace(retirement, has_moved=True) for name, retirement in retirements.items()})


async def read_entries(members: Iterable[Backend]) -> Sequence[Entries]:
    """Return the metadata of single brokers. Raises the errors of `reliamq.spi.Metadata.read`."""
    brokers = []
    for member in members:
        if isinstance(member, KeepsMetadata):
            async with member.metadata() as metadata:
                brokers.append(await metadata.read())
    return brokers


async def change_retirements(members: Sequence[Backend], topic: str, change: Callable[[Retirements], object]) -> None:
    """Apply an idempotent change on each broker of a topic. Raises the errors of `reliamq.spi.Metadata`."""
    name = _entry_name(topic)
    for member in members:
        if not isinstance(member, KeepsMetadata):
            continue

        others = await read_entries(other for other in members if other is not member)
        async with member.metadata() as metadata:
            is_stored = False
            while not is_stored:
                entries = await metadata.read()
                retirements = retirements_in([entries, *others], topic)
                change(retirements)
                if not retirements and name not in entries:
                    break

                value = _encode(retirements, after=_newest([entries, *others], topic).written_at)
                is_stored = await metadata.write(name, value, revision=entries[name].revision if name in entries else 0)


def _encode(retirements: Retirements, after: float) -> bytes:
    groups = dict(list(retirements.items())[-MAX_GROUPS:])
    return encode_record(_TopicEntry(groups, max(time.time(), after + 0.001))).encode()


def _newest(brokers: Iterable[Entries], topic: str) -> _TopicEntry:
    name = _entry_name(topic)
    stored = [decode_record(_TopicEntry, entries[name].value) for entries in brokers if name in entries]
    return max(stored, key=lambda entry: entry.written_at, default=_TopicEntry({}, 0.0))


def _entry_name(topic: str) -> str:
    return PREFIX + blake2b(topic.encode(), digest_size=12).hexdigest()
