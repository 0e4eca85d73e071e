"""Records in the broker's metadata how far a rename has come, so that another run can continue it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from hashlib import blake2b

from reliamq.brokers.composite import members_of
from reliamq.runtime.stored_json import decode_record, encode_record
from reliamq.spi import Backend, ConfigurationError, KeepsMetadata, MetadataEntry

__all__ = [
    "RenameProgress",
    "Step",
    "discard_progress",
    "find_renames",
    "read_progress",
    "renames_in",
    "write_progress",
]

PREFIX = "rename/"


class Step(IntEnum):
    """The last step of a rename that is complete. The numbers are stored."""

    NONE = 0
    DECLARED = 1
    """The new group exists."""
    COVERED = 2
    """The new group has the old group's backlog, except for replays and non-blocking retries."""
    SKIPPED = 3
    """The new group has acknowledged what the old one had settled. From now on the old backlog may be consumed, so it
    no longer tells which messages those are."""
    FORWARDED = 4
    """The new group has all pending messages of the old one, which can be deleted."""


@dataclass(frozen=True, slots=True)
class RenameProgress:
    """The state of a rename on one topic. Add no field: released versions fail on one that they do not know.

    Attributes:
        topic: The name of the topic.
        old: The old name of the group.
        new: Its new name.
        step: A `Step`.
        declared_at: A Unix time at which the new group existed. Infinite if the whole backlog is republished.
        has_early_retries: Whether retries that the new group lacks may return to the old one.
        revision: The revision of the entry, or 0 if there is none.
    """

    topic: str
    old: str
    new: str
    step: int = Step.NONE
    declared_at: float = 0.0
    has_early_retries: bool = False
    revision: int = field(default=0, compare=False)

    @property
    def name(self) -> str:
        """The name of the entry. A group has one rename at a time."""
        return PREFIX + blake2b(f"{self.topic}/{self.old}".encode(), digest_size=12).hexdigest()


async def read_progress(backend: KeepsMetadata) -> Mapping[str, RenameProgress]:
    """Return the unfinished renames on a broker, by `RenameProgress.name`."""
    async with backend.metadata() as metadata:
        return renames_in(await metadata.read())


def renames_in(entries: Mapping[str, MetadataEntry]) -> Mapping[str, RenameProgress]:
    """Return the unfinished renames in a broker's metadata, by `RenameProgress.name`."""
    return {
        name: replace(decode_record(RenameProgress, entry.value), revision=entry.revision)
        for name, entry in entries.items()
        if name.startswith(PREFIX)
    }


async def write_progress(backend: KeepsMetadata, progress: RenameProgress) -> RenameProgress:
    """Store the progress, and return it with its new revision.

    Raises:
        ConfigurationError: Another process has changed the entry since it was read.
    """
    value = encode_record(progress).encode()
    async with backend.metadata() as metadata:
        is_stored = await metadata.write(progress.name, value, revision=progress.revision)
        entry = (await metadata.read()).get(progress.name)

    if not is_stored or entry is None or entry.value != value:
        raise ConfigurationError(
            f"another command is changing group '{progress.old}' of topic '{progress.topic}'; wait until it has ended"
        )
    return replace(progress, revision=entry.revision)


async def find_renames(backend: Backend, topic: str, group: str) -> Sequence[RenameProgress]:
    """Return the unfinished renames from or to a group."""
    return [
        progress
        for member in members_of(backend)
        if isinstance(member, KeepsMetadata)
        for progress in (await read_progress(member)).values()
        if progress.topic == topic and group in (progress.old, progress.new)
    ]


async def discard_progress(backend: Backend, progress: RenameProgress) -> None:
    """Delete the entry of a rename."""
    for member in members_of(backend):
        if isinstance(member, KeepsMetadata):
            async with member.metadata() as metadata:
                await metadata.delete(progress.name)
