"""Stores the metadata that services share, as one note for each entry (S8)."""

from collections.abc import Mapping

from reliamq.logkit.codec import pack, place_of, unpack_values
from reliamq.logkit.contract import Log, Note
from reliamq.spi import MetadataEntry

MAX_ENTRIES = 10**6


class LogMetadata:
    """See `reliamq.spi.Metadata`."""

    def __init__(self, log: Log) -> None:
        self._log = log

    async def read(self) -> Mapping[str, MetadataEntry]:
        notes = await self._log.notes(place_of("metadata", None), MAX_ENTRIES)
        return {
            unpack_values(note)["name"]: MetadataEntry(note.content.partition(b"\n")[2], note.revision or 0)
            for note in notes
        }

    async def write(self, name: str, value: bytes, *, revision: int) -> bool:
        place = place_of("metadata", name)
        notes = await self._log.notes(place, 1)
        if revision != (notes[0].revision if notes else 0):
            return False
        if not notes:
            await self._log.create([])

        content = pack({"name": name}) + value  # the key may have only a hash of the name
        return all(await self._log.write([Note(place, content, revision)]))

    async def delete(self, name: str) -> None:
        while notes := await self._log.notes(place_of("metadata", name), 1):
            if None not in await self._log.write([Note(notes[0].place, b"", notes[0].revision)]):
                return
