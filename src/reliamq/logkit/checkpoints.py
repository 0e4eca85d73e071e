"""Stores the checkpoint of each consumer group in a note, by which workers detect a restored broker (S5)."""

from collections.abc import Sequence

from reliamq.logkit.codec import pack, place_of, unpack_values
from reliamq.logkit.contract import Log, Note


class LogCheckpoints:
    """See `reliamq.spi.Checkpoints`."""

    def __init__(self, log: Log) -> None:
        self._log = log

    async def read(self, groups: Sequence[tuple[str, str]]) -> Sequence[int]:
        return [unpack_values(await self._note_of(group))["value"] for group in groups]

    async def write(self, groups: Sequence[tuple[str, str]], value: int) -> None:
        content = pack({"value": value})
        for group in groups:
            while unpack_values(note := await self._note_of(group))["value"] < value:
                if all(await self._log.write([Note(note.place, content, note.revision)])):
                    break

    async def _note_of(self, group: tuple[str, str]) -> Note:
        place = place_of("checkpoint", *group)
        notes = await self._log.notes(place, 1)
        return notes[0] if notes else Note(place, pack({"value": 0}), 0)
