"""All readers of the metadata topic agree, however writes race and whatever compaction has removed (S8)."""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence

import pytest

from reliamq.spi import MetadataEntry
from reliamq_kafka.catalog.metadata_versions import (
    KEEP_DELETION_MILLISECONDS,
    NewRecord,
    Versions,
    new_deletion,
    new_version,
)
from reliamq_kafka.wire.inspection import RecordSummary


def append(log: list[RecordSummary], records: Iterable[NewRecord], timestamp: int = 1) -> None:
    for record in records:
        log.append(RecordSummary(len(log), timestamp, *record))


def read(log: Sequence[RecordSummary]) -> Versions:
    versions = Versions()
    for record in log:
        versions.apply(record)
    return versions


@pytest.mark.full
@pytest.mark.parametrize("seed", range(20))
def test_racing_writes_and_compaction_follow_a_compare_and_set_model(seed: int) -> None:
    choices = random.Random(seed)
    log: list[RecordSummary] = []
    expected: dict[str, MetadataEntry] = {}
    changed_at = {"a": -1, "b": -1}

    for step in range(60):
        name = choices.choice("ab")
        read_to = max(0, len(log) - choices.randrange(8))
        append(log, list(read(log[:read_to]).tombstones())[: choices.randrange(5)])

        if choices.random() < 0.15:
            changed_at[name] = len(log)
            expected.pop(name, None)
            append(log, [new_deletion(name)])
        else:
            if changed_at[name] < read_to:
                changed_at[name] = len(log)
                expected[name] = MetadataEntry(b"%d" % step, len(log) + 1)
            append(log, [new_version(name, b"%d" % step, read_to)])

        removable = {record.key for record in log if record.value is None and choices.random() < 0.5}
        compacted = [record for record in log if record.key not in removable]
        assert read(log).entries() == read(compacted).entries() == expected


def test_only_current_versions_and_recent_deletions_are_kept() -> None:
    log: list[RecordSummary] = []
    append(log, [new_version("kept", b"old", 0), new_version("gone", b"", 0), new_deletion("gone")])
    append(log, read(log).tombstones())
    assert not list(read(log).tombstones())

    current = new_version("kept", b"new", len(log))
    append(log, [current], KEEP_DELETION_MILLISECONDS + 2)
    append(log, read(log).tombstones())

    assert [key for key, value in {record.key: record.value for record in log}.items() if value is not None] == [
        current.key
    ]


def test_a_record_of_another_program_is_ignored() -> None:
    assert read([RecordSummary(0, 1, b"key", b"value", []), RecordSummary(1, 1, None, b"", [])]).entries() == {}
