"""Encodes the parts of the progress that version 0.3 does not know, which are stored in a row of their own.

That version may run a round in between, and leaves this row as it is. So the groups of the segments are valid only with
the stored progress whose digest they carry.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256
from typing import Any

from reliamq.history.reconciliation.continuous.affected import sum_of
from reliamq.history.reconciliation.continuous.progress import ReconciliationProgress, Segment
from reliamq.history.results import AffectedGroup

__all__ = ["MAX_ROW_BYTES", "decode_details", "encode_details"]

MAX_ROW_BYTES = 60_000
"""Less than 64 KB, the size of a text column on MySQL."""


def encode_details(progress: ReconciliationProgress, stored_progress: str) -> str:
    """Return the details of a progress whose JSON is `stored_progress`. Counts that do not fit are left out."""
    details = {
        "digest": _digest(stored_progress),
        "noticed_losses": progress.noticed_losses,
        "unavailable_since": progress.unavailable_since,
        "groups": [],
    }
    room = MAX_ROW_BYTES - len(_dump(details))
    return _dump({**details, "groups": _encode_groups(progress.segments, room)})


def decode_details(progress: ReconciliationProgress, stored_progress: str, text: str) -> None:
    """Add stored details to the progress that was read from `stored_progress`."""
    details = json.loads(text)
    progress.noticed_losses = details["noticed_losses"]
    progress.unavailable_since = details["unavailable_since"]
    if details["digest"] != _digest(stored_progress):
        return

    by_segment = defaultdict[int, list[AffectedGroup]](list)
    for topic, group, service, *entries in details["groups"]:
        for index, *counts in entries:
            by_segment[index].append(AffectedGroup(topic, group, service, *counts))

    for index, groups in by_segment.items():
        progress.segments[index] = replace(progress.segments[index], affected=sum_of(groups))


def _encode_groups(segments: Sequence[Segment], room: int) -> list[list[Any]]:
    """Return a list for each group: its three names, and then the index and the counts of each segment."""
    encoded: dict[tuple[str, str, str | None], list[Any]] = {}
    for index, group in _by_priority(segments):
        names = (group.topic, group.group, group.service)
        entry = [index, group.missing, group.unknown, group.diverged]
        room -= len(_dump(entry if names in encoded else [*names, entry])) + 1
        if room < 0:
            break
        encoded.setdefault(names, [*names]).append(entry)
    return list(encoded.values())


def _by_priority(segments: Sequence[Segment]) -> list[tuple[int, AffectedGroup]]:
    """Put the worst segment of each group first, so that as many groups as possible keep their name."""
    entries = [(index, group) for index, segment in enumerate(segments) for group in segment.affected]
    entries.sort(key=lambda entry: (entry[1].missing, entry[1].diverged, entry[1].unknown), reverse=True)

    seen = set()
    worst: list[tuple[int, AffectedGroup]] = []
    others: list[tuple[int, AffectedGroup]] = []
    for index, group in entries:
        (others if (group.topic, group.group) in seen else worst).append((index, group))
        seen.add((group.topic, group.group))
    return worst + others


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()


def _dump(value: object) -> str:
    return json.dumps(value, separators=(",", ":"))
