"""Encodes a group's progress on a partition as a committed offset and its metadata string.

Handlers finish out of order, so the metadata lists which records after the offset are already finished, how many
attempts the unfinished ones have had (C4), and when their retries are due (C6). It also holds the offset up to which
records may have been delivered. If the consumer crashes, any of those may be the cause, so the next owner commits
before it starts each of their handlers, and can count the crashes that each record causes. The metadata is part of the
offset commit, so it needs no extra request and no database.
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

__all__ = [
    "MAX_CHARACTERS",
    "MAX_TRACKED_RECORDS",
    "PartitionProgress",
    "anchor_of",
    "decode",
    "encode",
    "finished_end",
]

MAX_CHARACTERS = 4_000
"""A broker refuses metadata over `offset.metadata.max.bytes`, which is 4096 by default."""
MAX_TRACKED_RECORDS = 400
"""The attempts of this many records always fit into the metadata."""
COMPRESSED = "z"
BEGUN = 1
NON_BLOCKING = 2
VERSION = 2
NUMBERS_PER_RECORD = 5  # for each record with attempts
ANCHOR_NUMBERS = 8  # four fields, each followed by a zero
TENTHS = 10  # times are stored in tenths of a second


@dataclass(frozen=True, slots=True)
class PartitionProgress:
    """A group's progress on one partition.

    Attributes:
        offset: The offset to commit. All records below it are finished.
        known: Below this offset, all records except `unfinished` are finished. At and above it, none is.
        limit: Records at and above this offset have certainly never been delivered.
        unfinished: The offsets of the unfinished records below `known`, in order.
        attempts: The attempts of each record, by offset.
        at: The Unix time at which this was written, or 0 if no record is waiting for a retry.
        anchor: A fetched batch that ends at or after the last record below `known`.
    """

    offset: int
    known: int
    limit: int
    unfinished: Sequence[int] = ()
    attempts: Mapping[int, Attempts] = field(default_factory=dict)
    at: float = 0.0
    anchor: Anchor | None = None


def encode(progress: PartitionProgress, max_length: int = MAX_CHARACTERS) -> str:
    """Encode progress as commit metadata of at most `max_length` characters.

    If it does not all fit, the partition's next owner gets some finished records again, and may retry records early.
    """
    runs = _runs(progress.unfinished)
    text = _text(progress, progress.known, runs)

    # First count some finished records as unfinished. They are redelivered after a crash, and the inbox drops them.
    while len(text) > max_length and runs:
        runs = runs[: len(runs) * 3 // 4]
        text = _text(progress, sum(runs[-1]) if runs else progress.offset, runs)

    # Then drop the due times, so that retries run early after a crash. The attempts of the last records are dropped
    # only if more than MAX_TRACKED_RECORDS records have attempts.
    attempts = [(offset, replace(state, due=0.0)) for offset, state in sorted(progress.attempts.items())]
    while len(text) > max_length:
        text = _text(replace(progress, attempts=dict(attempts)), progress.offset, ())
        if not attempts:
            return text if len(text) <= max_length else ""
        attempts = attempts[: len(attempts) * 3 // 4]
    return text


def _text(progress: PartitionProgress, known: int, runs: Sequence[tuple[int, int]]) -> str:
    base = min((_tenths(state.due) for state in progress.attempts.values() if state.due), default=1) - 1
    numbers = [
        VERSION,
        progress.offset,
        known - progress.offset,
        progress.limit - progress.offset,
        base,
        _flat_runs(progress.offset, runs) + _flat_anchor(progress.anchor),
        _flat_attempts(progress.offset, progress.attempts, base),
        *([int(progress.at * TENTHS)] if progress.at else ()),
    ]
    plain = json.dumps(numbers, separators=(",", ":"))
    if len(plain) <= MAX_CHARACTERS // 4:
        return plain  # the usual case, which stays readable for operators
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


def _flat_attempts(offset: int, attempts: Mapping[int, Attempts], base: int) -> list[int]:
    flat: list[int] = []
    for record_offset, state in sorted(attempts.items()):
        flags = BEGUN * state.begun | NON_BLOCKING * state.gave_way
        flat += (
            record_offset - offset,
            state.failures,
            state.crashes,
            flags,
            _tenths(state.due) - base if state.due else 0,
        )
        offset = record_offset
    return flat


def decode(offset: int, metadata: str) -> PartitionProgress | None:
    """Decode the metadata that `encode` wrote for this offset. Return None for any other metadata."""
    try:
        if metadata.startswith(COMPRESSED):
            metadata = zlib.decompress(base64.b85decode(metadata[1:])).decode()
        version, written_for, known, limit, base, runs, flat_attempts, *at = json.loads(metadata)
        # An offset reset by an administrator, or a mirror of the cluster, may keep the metadata of the old offset.
        if (version, written_for) != (VERSION, offset):
            return None

        unfinished = _unfinished(offset, runs)
        attempts = _attempts(offset, flat_attempts, base)
        (written_at,) = [int(tenths) / TENTHS for tenths in at] or [0.0]
        return PartitionProgress(
            offset, offset + known, offset + limit, unfinished, attempts, written_at, _anchor(runs)
        )
    except ValueError, TypeError, zlib.error:
        return None


def anchor_of(offset: int, metadata: str) -> Anchor | None:
    """Return the anchor of a commit, or None if it was written without one."""
    progress = decode(offset, metadata)
    return None if progress is None else progress.anchor


def finished_end(offset: int, metadata: str) -> int:
    """Return the offset at and above which a commit lists no finished record."""
    progress = decode(offset, metadata)
    return offset if progress is None else max(offset, progress.known)


def _unfinished(offset: int, flat: Sequence[int]) -> list[int]:
    unfinished: list[int] = []
    for gap, count in zip(flat[::2], flat[1::2], strict=True):
        unfinished.extend(range(offset + gap, offset + gap + count))
        offset += gap + count
    return unfinished


def _attempts(offset: int, flat_attempts: Sequence[int], base: int) -> dict[int, Attempts]:
    found: dict[int, Attempts] = {}
    for start in range(0, len(flat_attempts), NUMBERS_PER_RECORD):
        gap, failures, crashes, flags, wait = flat_attempts[start : start + NUMBERS_PER_RECORD]
        offset += gap
        due = (wait + base) / TENTHS if wait else 0.0
        found[offset] = Attempts(failures, crashes, bool(flags & BEGUN), bool(flags & NON_BLOCKING), due)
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
