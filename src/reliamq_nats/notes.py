"""Reads many notes at once.  Only the stream's leader answers these requests, so they see every confirmed write."""

import json
from base64 import b64decode
from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Any

from reliamq.logkit import Note
from reliamq_nats.connection import NO_MESSAGE, NO_STREAM, NOTES, Connection

NOTE = "reliamq.note."
AT_ONCE = 32
"""How many notes are asked for together.  A server drops a client for which 64 MiB wait, and a note may have 1 MiB."""
PAGE = 250
ROUNDS = 4
"""A replaced note moves to the end.  So a scan also reads what was written meanwhile, but not for ever."""


def note_in(reply: Mapping[str, Any]) -> Note:
    """Return the note in an answer to `STREAM.MSG.GET`."""
    message = reply["message"]
    return Note(message["subject"].removeprefix(NOTE), b64decode(message["data"]), message["seq"])


async def get_all(nats: Connection, requests: Sequence[Mapping[str, object]]) -> Sequence[Note | None]:
    """Return the note that answers each request, or None if there is none."""
    replies = []
    for start in range(0, len(requests), AT_ONCE):
        payloads = [json.dumps(one).encode() for one in requests[start : start + AT_ONCE]]
        answers = await nats.ask_all([(f"{nats.api}.STREAM.MSG.GET.{NOTES}", one, None) for one in payloads])
        replies += [nats.reply_in(answer, NO_STREAM, NO_MESSAGE) for answer in answers]
    return [note_in(reply) if reply else None for reply in replies]


async def scan(nats: Connection, pattern: str) -> AsyncGenerator[Sequence[Note], None]:
    """Yield the notes that match.  A request finds only the next note, so several stretches are read side by side."""
    start, page = 0, list[Note]()
    for _ in range(ROUNDS):
        (first,) = await get_all(nats, [_next(pattern, start + 1)])
        if first is None:
            break
        start = (await nats.stream_info(NOTES))["state"]["last_seq"]
        stretches = [range(first.revision or 0, start + 1)]
        while stretches:
            found, stretches = await _step(nats, pattern, _divided(stretches))
            page += found
            if len(page) >= PAGE:
                yield page
                page = []
    yield page


async def _step(nats: Connection, pattern: str, stretches: Sequence[range]) -> tuple[list[Note], list[range]]:
    """Return the first note of each stretch of revisions, and what is left of the stretches."""
    notes = await get_all(nats, [_next(pattern, one.start) for one in stretches])
    found = [(note, one) for note, one in zip(notes, stretches, strict=True) if note and note.revision in one]
    rests = [range((note.revision or 0) + 1, one.stop) for note, one in found]
    return [note for note, _ in found], [rest for rest in rests if rest]


def _divided(stretches: Sequence[range]) -> Sequence[range]:
    """Halve the longest stretches, as far as there is room for more requests."""
    longest, room = sorted(stretches, key=len, reverse=True), AT_ONCE - len(stretches)
    halves = [half for one in longest[:room] for half in (one[: len(one) // 2], one[len(one) // 2 :]) if half]
    return halves + longest[room:]


def _next(pattern: str, revision: int) -> Mapping[str, object]:
    return {"seq": revision, "next_by_subj": NOTE + pattern}
