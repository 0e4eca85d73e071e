"""Reads notes in bulk. Only the stream leader serves these requests, so they reflect every confirmed write."""

import json
from base64 import b64decode
from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Any

from reliamq.logkit import Note
from reliamq.spi import BrokerUnavailable
from reliamq_nats.connection import NO_MESSAGE, NO_STREAM, NOTES_STREAM, Connection

NOTE_PREFIX = "reliamq.note."
MAX_CONCURRENT_GETS = 32
"""A server disconnects a slow consumer that has 64 MiB pending, and a note may have 1 MiB."""
PAGE_SIZE = 250
MAX_SCAN_PASSES = 4
"""A replaced note moves to the end of the stream, so a scan makes further passes to find it."""


def _parse_note(reply: Mapping[str, Any]) -> Note:
    """Return the note in a reply to `STREAM.MSG.GET`."""
    message = reply["message"]
    return Note(message["subject"].removeprefix(NOTE_PREFIX), b64decode(message["data"]), message["seq"])


async def get_all(nats: Connection, requests: Sequence[Mapping[str, object]]) -> Sequence[Note | None]:
    """Return the note for each `STREAM.MSG.GET` request, or None if there is none.

    While another process creates the stream, a cluster drops most reads and some requests for the stream's state.
    A missing stream is therefore not read, and the first failure after it was missing is retried.
    """
    await nats.connected()
    may_be_new = nats.notes_missing
    try:
        return await _get_all(nats, requests)
    except BrokerUnavailable:
        if not may_be_new:
            raise
        return await _get_all(nats, requests)


async def _get_all(nats: Connection, requests: Sequence[Mapping[str, object]]) -> Sequence[Note | None]:
    if not await nats.confirm_notes_leader():
        return [None] * len(requests)

    subject = f"{nats.api}.STREAM.MSG.GET.{NOTES_STREAM}"
    replies = []
    for start in range(0, len(requests), MAX_CONCURRENT_GETS):
        chunk = requests[start : start + MAX_CONCURRENT_GETS]
        responses = await nats.request_all([(subject, json.dumps(request).encode(), None) for request in chunk])
        replies += [nats.parse_reply(response, NO_STREAM, NO_MESSAGE) for response in responses]

    return [_parse_note(reply) if reply else None for reply in replies]


async def get_next(nats: Connection, pattern: str, after: int) -> Note | None:
    """Return the first matching note after a revision, or None if there is none."""
    (note,) = await get_all(nats, [_next_note_request(pattern, after + 1)])
    return note


async def scan(nats: Connection, pattern: str) -> AsyncGenerator[Sequence[Note]]:
    """Yield the matching notes. A request finds only the next note, so several ranges are read concurrently."""
    scanned_to = 0
    page: list[Note] = []
    for _ in range(MAX_SCAN_PASSES):
        first = await get_next(nats, pattern, scanned_to)
        if first is None:
            break

        scanned_to = (await nats.stream_info(NOTES_STREAM))["state"]["last_seq"]
        ranges = [range(first.revision or 0, scanned_to + 1)]
        while ranges:
            found, ranges = await _read_first_notes(nats, pattern, _split_ranges(ranges))
            page += found
            if len(page) >= PAGE_SIZE:
                yield page
                page = []

    yield page


async def _read_first_notes(nats: Connection, pattern: str, ranges: Sequence[range]) -> tuple[list[Note], list[range]]:
    """Return the first note in each range of revisions, and the remainders of the ranges."""
    notes = await get_all(nats, [_next_note_request(pattern, span.start) for span in ranges])
    found = [(note, span) for note, span in zip(notes, ranges, strict=True) if note and note.revision in span]
    remainders = [range((note.revision or 0) + 1, span.stop) for note, span in found]
    return [note for note, _ in found], [remainder for remainder in remainders if remainder]


def _split_ranges(ranges: Sequence[range]) -> Sequence[range]:
    """Halve the longest ranges, as far as `MAX_CONCURRENT_GETS` allows."""
    longest_first = sorted(ranges, key=len, reverse=True)
    spare_requests = MAX_CONCURRENT_GETS - len(ranges)

    halves: list[range] = []
    for span in longest_first[:spare_requests]:
        middle = len(span) // 2
        halves += [half for half in (span[:middle], span[middle:]) if half]

    return halves + longest_first[spare_requests:]


def _next_note_request(pattern: str, revision: int) -> Mapping[str, object]:
    return {"seq": revision, "next_by_subj": NOTE_PREFIX + pattern}
