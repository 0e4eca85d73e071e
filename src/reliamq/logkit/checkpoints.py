"""Stores the checkpoint of each consumer group in a note, by which workers detect a restored broker (S5)."""

from collections.abc import Sequence
from functools import partial

from reliamq.logkit.codec import pack, place_of, unpack_values
from reliamq.logkit.contract import Log, Note
from reliamq.logkit.fast_paths import for_each


class LogCheckpoints:
    """See `reliamq.spi.Checkpoints`."""

    def __init__(self, log: Log) -> None:
        self._log = log

    async def read(self, groups: Sequence[tuple[str, str]]) -> Sequence[int]:
        return [unpack_values(note)["value"] for note in await for_each(self._log, self._note_of, groups)]

    async def write(self, groups: Sequence[tuple[str, str]], value: int) -> None:
        await for_each(self._log, partial(self._advance, value), groups)

    async def _advance(self, value: int, group: tuple[str, str]) -> None:
        while unpack_values(note := await self._note_of(group))["value"] < value:
            if all(await self._log.write([Note(note.place, pack({"value": value}), note.revision)])):
                return

    async def _note_of(self, group: tuple[str, str]) -> Note:
        place = place_of("checkpoint", *group)
        notes = await self._log.notes(place, 1)
        return notes[0] if notes else Note(place, pack({"value": 0}), 0)
