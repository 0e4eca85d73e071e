"""The note that a deleted group leaves behind (S7).

It tells running processes that the broker has not lost the group, and a new group of the same name which retries in
the log are not its own. It therefore stays when the name is declared again.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass

from reliamq.logkit.codec import pack, place_of, unpack_values
from reliamq.logkit.contract import Log, Note, Record
from reliamq.parts.shares import LONG
from reliamq.runtime.stored_json import decode_record


@dataclass(frozen=True, slots=True)
class Tombstone:
    """The last deletion of a group. The field names are part of the storage format.

    Attributes:
        deleted_at: The time in Unix seconds, by the broker's clock.
        ends: The end of each partition's log at that time.
    """

    deleted_at: float
    ends: Sequence[int]

    def covers(self, retry: Record, due: float) -> bool:
        """Return whether a long retry had returned to its log before the deletion."""
        # Either test alone could skip a new group's retry: a clock can step back, and a restore can reuse positions
        is_before_end = retry.share < len(self.ends) and retry.position <= self.ends[retry.share]
        return is_before_end and due <= self.deleted_at + LONG.total_seconds()


async def read_tombstone(log: Log, topic: str, group: str) -> Tombstone | None:
    """Return None if no group of this name was ever deleted."""
    for note in await log.notes(place_of("deleted", topic, group), 1):
        return decode_record(Tombstone, unpack_values(note))

    return None


async def write_tombstone(log: Log, topic: str, group: str, tombstone: Tombstone) -> None:
    await log.write([Note(place_of("deleted", topic, group), pack(asdict(tombstone)))])
