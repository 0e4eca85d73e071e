"""Lists and deletes the consumer groups of a topic (S7)."""

from collections.abc import Mapping
from contextlib import aclosing

from reliamq.logkit.catalog import read_declaration, scan_notes
from reliamq.logkit.codec import decode_name, encode_name, pack, place_of, unpack_values
from reliamq.logkit.contract import END_OF_LOG, Extent, Log, Note
from reliamq.logkit.member import live_members
from reliamq.logkit.tombstones import Tombstone, read_tombstone, write_tombstone
from reliamq.spi import ConfigurationError, GroupListing

FENCE_NAME = "deletion"
FENCE_SECONDS = 60.0
"""For this long, a deletion is listed as the owner of all partitions. Consumers of every version respect that."""


async def list_groups(log: Log, topic: str) -> GroupListing:
    """See `reliamq.spi.ListsGroups.list_groups`."""
    declaration = await read_declaration(log, topic)
    names = set[str]()
    unnamed = 0
    for encoded in declaration.groups if declaration else ():
        if (name := decode_name(encoded)) is not None:
            names.add(name)
        elif notes := await log.notes(f"{place_of('name', topic)}.{encoded}", 1):
            names.add(unpack_values(notes[0])["name"])
        else:
            unnamed += 1

    reason = (
        f"for {unnamed} of the groups, an earlier version of reliamq has stored only a hash of the name; "
        "start their applications once with this version"
    )
    return GroupListing(frozenset(names), reason if unnamed else None)


async def delete_group(own_log: Log, logs: Mapping[str, Log], group: str) -> None:
    """See `reliamq.spi.DeletesGroups.delete_group`.

    Args:
        own_log: The log that has the checkpoints.
        logs: The log of the topic, by name. An external topic is preceded by its return topic.
        group: The name of the group.
    """
    for topic, log in logs.items():  # before any fence, which would pause a consumer
        await _read_unused_group(log, topic, group)
    for topic, log in logs.items():
        await _fence(log, topic, group)

    for topic, log in logs.items():
        if await log.notes(place_of("group", topic, group), 1):
            extents = await _measure_partitions(log, topic)
            deleted_at = max((extent.now for extent in extents), default=0.0)
            await write_tombstone(log, topic, group, Tombstone(deleted_at, [extent.end for extent in extents]))

        await _delete_notes(log, place_of("progress", topic, group, None))
        await _delete_notes(log, place_of("retry", topic, group, None, None, None))
        await _delete_notes(own_log, place_of("checkpoint", topic, group))
        await _delete_notes(log, place_of("group", topic, group))  # until now, a partly deleted group is still listed
        await _delete_notes(log, place_of("name", topic, group))
        if await read_tombstone(log, topic, group) is not None:  # otherwise the group has never existed
            await _trim_if_unused(log, topic)


async def _read_unused_group(log: Log, topic: str, group: str) -> tuple[Note, float] | None:
    """Return a group's note and the broker's time, or None. Raise ConfigurationError if it has a live consumer."""
    if not (notes := await log.notes(place_of("group", topic, group), 1)):
        return None

    now = (await log.measure(encode_name(topic), 0, END_OF_LOG)).now
    if consumers := live_members(notes[0], now).keys() - {FENCE_NAME}:
        raise ConfigurationError(
            f"group '{group}' on '{topic}' was not deleted, because it has live consumers: "
            f"{', '.join(sorted(consumers))}. Stop its workers; a killed one counts for 'member_timeout_seconds'"
        )
    return notes[0], now


async def _fence(log: Log, topic: str, group: str) -> None:
    """Claim all partitions of a group without consumers, so that none resumes from partly deleted progress."""
    partitions = list(await _read_partitions(log, topic))
    while found := await _read_unused_group(log, topic, group):
        note, now = found
        members = {FENCE_NAME: {"until": now + FENCE_SECONDS, "shares": partitions}}
        if all(await log.write([Note(note.place, pack({"members": members}), note.revision)])):
            return


async def _delete_notes(log: Log, pattern: str) -> None:
    while await log.notes(pattern, 1):  # a note that has changed since it was read needs another pass
        async with aclosing(scan_notes(log, pattern)) as pages:
            async for notes in pages:
                if deletions := {note.place: Note(note.place, b"", note.revision) for note in notes}:
                    await log.write(list(deletions.values()))


async def _trim_if_unused(log: Log, topic: str) -> None:
    """Delete the expired records of a topic without groups, which has no worker to do so."""
    extents = await _measure_partitions(log, topic)
    for partition, extent in enumerate(extents):
        declaration = await read_declaration(log, topic)
        if declaration is None or declaration.groups:
            return
        await log.trim(encode_name(topic), partition, extent.end, extent.now - declaration.retention)


async def _read_partitions(log: Log, topic: str) -> range:
    declaration = await read_declaration(log, topic)
    return range(declaration.partitions if declaration else 0)


async def _measure_partitions(log: Log, topic: str) -> list[Extent]:
    partitions = await _read_partitions(log, topic)
    return [await log.measure(encode_name(topic), partition, END_OF_LOG) for partition in partitions]
