"""How far a group is on one partition, as it is committed: an offset, and a text with what an offset cannot say.

Kafka keeps a text (metadata) with each committed offset.  Handlers finish out of order, so the text says which later
records are finished already, how many attempts the unfinished ones had (C4), and until when they wait (C6).  It also
says up to which offset records may have been delivered.  If the member crashes, one of these may be the cause.  So the
next member commits each start of their handlers, and can count how many crashes each record causes.  The text is sent
with the offset, so it costs no request of its own and needs no database.
"""

from __future__ import annotations

import base64
import json
import math
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from reliamq.parts.attempts import Attempts
from reliamq_kafka.wire.anchors import Anchor

__all__ = ["MAX_CHARACTERS", "MAX_MARKS", "Progress", "anchor_of", "decode", "encode", "reach"]

MAX_CHARACTERS = 4_000
"""A broker refuses metadata over `offset.metadata.max.bytes`, which is 4096 by default."""
MAX_MARKS = 400
"""The attempts at so many records always fit into the metadata."""
COMPRESSED = "z"
BEGUN, GAVE_WAY = 1, 2
VERSION = 2
MARK = 5  # numbers for each record with attempts
ANCHOR_NUMBERS = 8  # four fields, each followed by a zero
TENTHS = 10  # moments are stored in tenths of a second


@dataclass(frozen=True, slots=True)
class Progress:
    """How far one group is on one partition."""

    offset: int  # all records below it are finished
    known: int  # below it only the `unfinished` records are not finished; from it on, no record is finished
    limit: int  # records at and above this offset were certainly never delivered
    unfinished: Sequence[int] = ()  # the offsets of the unfinished records below `known`, in order
    attempts: Mapping[int, Attempts] = field(default_factory=dict)  # by the offset of their record
    at: float = 0.0  # Unix time at which this was written; 0 if no record waits for its retry
    anchor: Anchor | None = None  # a batch that was read, and ends at or after the last record below `known`


def encode(progress: Progress, longest: int = MAX_CHARACTERS) -> str:
    """Return the progress as text for a commit, with at most `longest` characters.  If not all of it fits, the next
    member gets some finished records again, and perhaps waiting records before their delay is over.
    """
    runs = _runs(progress.unfinished)
    text = _text(progress, progress.known, runs)
    # If not all fit, some finished records count as unfinished: after a crash they are delivered again, and their
    # processed ids say that they are done
    while len(text) > longest and runs:
        runs = runs[: len(runs) * 3 // 4]
        text = _text(progress, sum(runs[-1]) if runs else progress.offset, runs)
    # If that is still too long, waiting records are delivered sooner after a crash.  Attempts at the last records are
    # left out only if more than MAX_MARKS records have some
    attempts = [(offset, replace(one, due=0.0)) for offset, one in sorted(progress.attempts.items())]
    while len(text) > longest:
        text = _text(replace(progress, attempts=dict(attempts)), progress.offset, ())
        if not attempts:
            return text if len(text) <= longest else ""
        attempts = attempts[: len(attempts) * 3 // 4]
    return text


def _text(progress: Progress, known: int, runs: Sequence[tuple[int, int]]) -> str:
    base = min((_tenths(one.due) for one in progress.attempts.values() if one.due), default=1) - 1
    numbers = [
        VERSION,
        progress.offset,
        known - progress.offset,
        progress.limit - progress.offset,
        base,
        _flat_runs(progress.offset, runs) + _flat_anchor(progress.anchor),
        _flat_marks(progress.offset, progress.attempts, base),
        *([int(progress.at * TENTHS)] if progress.at else ()),
    ]
    plain = json.dumps(numbers, separators=(",", ":"))
    if len(plain) <= MAX_CHARACTERS // 4:
        return plain  # most are short, and then a person can read them
    return COMPRESSED + base64.b85encode(zlib.compress(plain.encode())).decode()


def _tenths(due: float) -> int:
    return math.ceil(due * TENTHS)


def _flat_runs(offset: int, runs: Sequence[tuple[int, int]]) -> list[int]:
    flat: list[int] = []
    for first, count in runs:
        flat += (first - offset, count)
        offset = first + count
    return flat


def _flat_anchor(anchor: Anchor | None) -> list[int]:
    # Released versions discard metadata with additional fields, but ignore runs of length zero.
    if anchor is None:
        return []
    return [anchor.offset, 0, anchor.leader_epoch, 0, anchor.timestamp, 0, anchor.checksum, 0]


def _anchor(flat_runs: Sequence[int]) -> Anchor | None:
    numbers = flat_runs[-ANCHOR_NUMBERS:]
    if len(numbers) < ANCHOR_NUMBERS or any(numbers[1::2]):
        return None

    offset, leader_epoch, timestamp, checksum = map(int, numbers[::2])
    return Anchor(offset, leader_epoch, timestamp, checksum)


def _flat_marks(offset: int, attempts: Mapping[int, Attempts], base: int) -> list[int]:
    flat: list[int] = []
    for place, one in sorted(attempts.items()):
        flags = BEGUN * one.begun | GAVE_WAY * one.gave_way
        flat += (place - offset, one.failures, one.crashes, flags, _tenths(one.due) - base if one.due else 0)
        offset = place
    return flat


def decode(offset: int, metadata: str) -> Progress | None:
    """Return the progress that `encode` wrote for this offset; None for any other text."""
    try:
        if metadata.startswith(COMPRESSED):
            metadata = zlib.decompress(base64.b85decode(metadata[1:])).decode()
        version, written_for, known, limit, base, runs, marks, *at = json.loads(metadata)
        # An administrator who moves a group, or a mirror of the cluster, may keep the text of the old offset
        if (version, written_for) != (VERSION, offset):
            return None
        unfinished, attempts = _unfinished(offset, runs), _attempts(offset, marks, base)
        (written_at,) = [int(tenths) / TENTHS for tenths in at] or [0.0]
        return Progress(offset, offset + known, offset + limit, unfinished, attempts, written_at, _anchor(runs))
    except (ValueError, TypeError, zlib.error):
        return None


def anchor_of(offset: int, metadata: str) -> Anchor | None:
    """Return the anchor of a commit, or None if it was written without one."""
    progress = decode(offset, metadata)
    return None if progress is None else progress.anchor


def reach(offset: int, metadata: str) -> int:
    """Return the offset from which on the commit names no finished record."""
    progress = decode(offset, metadata)
    return offset if progress is None else max(offset, progress.known)


def _unfinished(offset: int, flat: Sequence[int]) -> list[int]:
    unfinished: list[int] = []
    for gap, count in zip(flat[::2], flat[1::2], strict=True):
        unfinished.extend(range(offset + gap, offset + gap + count))
        offset += gap + count
    return unfinished


def _attempts(offset: int, marks: Sequence[int], base: int) -> dict[int, Attempts]:
    found: dict[int, Attempts] = {}
    for start in range(0, len(marks), MARK):
        gap, failures, crashes, flags, wait = marks[start : start + MARK]
        offset += gap
        due = (wait + base) / TENTHS if wait else 0.0
        found[offset] = Attempts(failures, crashes, bool(flags & BEGUN), bool(flags & GAVE_WAY), due)
    return found


def _runs(offsets: Iterable[int]) -> list[tuple[int, int]]:
    """Return the first offset and the length of each run of consecutive offsets."""
    runs: list[tuple[int, int]] = []
    for offset in offsets:
        if runs and sum(runs[-1]) == offset:
            runs[-1] = (runs[-1][0], runs[-1][1] + 1)
        else:
            runs.append((offset, 1))
    return runs
