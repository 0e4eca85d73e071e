"""What a member of a group knows of a Kafka partition, and what of this survives in the committed progress."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass

import pytest
from hypothesis import given, settings, strategies as st

from reliamq.parts.attempts import Attempts
from reliamq.parts.window import Entry
from reliamq_kafka.consuming.window import ClockReading, PartitionWindow, entry_of
from reliamq_kafka.wire.progress import MAX_CHARACTERS, MAX_TRACKED_RECORDS, Progress, decode, encode
from reliamq_kafka.wire.records import Record
from tests.support.partition_model import PartitionModel
from tests.support.tiers import examples


@dataclass(frozen=True)
class Stored:
    """A record as the broker has it."""

    offset: int
    key: bytes | None
    value: bytes | None = b"body"
    headers: Sequence[tuple[str, bytes]] = ()
    timestamp: int = 0


offsets = st.integers(0, 100_000)
marks = st.builds(
    Attempts,
    st.integers(0, 30),
    st.integers(0, 9),
    st.booleans(),
    st.booleans(),
    st.sampled_from([0.0, 1_700_000_000.1]),
)


@given(offset=offsets, ahead=st.sets(st.integers(0, 3_000)), marked=st.dictionaries(st.integers(0, 3_000), marks))
def test_what_is_committed_is_read_as_it_was(offset: int, ahead: set[int], marked: dict[int, Attempts]) -> None:
    """C4"""
    progress = Progress(
        offset=offset,
        known=offset + 3_000,
        limit=offset + 4_000,
        unfinished=sorted(offset + one for one in ahead),
        attempts={offset + place: one for place, one in marked.items()},
        at=1_700_000_000.0,
    )

    read = decode(offset, encode(progress))

    assert read == progress


@given(lots=st.randoms(use_true_random=True), spread=st.integers(1, 60))
@settings(deadline=None, max_examples=examples(15))
def test_what_is_committed_always_fits_and_never_says_that_more_is_finished_than_is(
    lots: random.Random, spread: int
) -> None:
    """C1 C4"""
    unfinished = sorted(lots.sample(range(4_000 * spread), 4_000))
    attempts = {
        place: Attempts(
            lots.randint(0, 40), lots.randint(0, 9), lots.random() < 0.5, True, lots.randint(0, 10**10) / 10
        )
        for place in lots.sample(unfinished, MAX_TRACKED_RECORDS)
    }
    progress = Progress(0, 4_000 * spread, 4_000 * spread, unfinished, attempts)

    text = encode(progress)

    assert len(text) <= MAX_CHARACTERS
    read = decode(0, text)
    assert read is not None
    assert [one for one in unfinished if one < read.known] == list(read.unfinished)
    assert {place: (one.failures, one.crashes) for place, one in read.attempts.items()} == {
        place: (one.failures, one.crashes) for place, one in attempts.items()
    }


def test_a_text_that_reliamq_did_not_write_for_this_offset_is_ignored() -> None:
    for text in (
        "",
        "reset by hand",
        "z",
        "z!",
        "[2]",
        "[2,5,0,0,0,[1],[]]",
        '{"a":1}',
        "[2,5,0,0,0,[],[1,2]]",
        "[2,5,0,0,0,[],[],1,2]",
        "[1,0,0,0,[],[]]",
        encode(Progress(4, 9, 9)),  # an administrator moved the group to another offset
    ):
        assert decode(5, text) is None, text


class Partition(PartitionModel[Record]):
    """A partition, and the progress that its members commit.  clock: by how much the wall clock is ahead of ``now``."""

    window: PartitionWindow

    def __init__(self, *records: Stored) -> None:
        super().__init__()
        for record in records:
            self.model.publish(record.offset, record)
        self.committed, self.clock = (0, ""), 500_000.0
        self.restart()

    def name(self, entry: Entry[Record]) -> int:
        return entry.position

    def times(self) -> ClockReading:
        return ClockReading(self.now, self.now + self.clock)

    def restart(self) -> None:
        """Let another member begin where the committed progress says."""
        offset, text = self.committed
        progress = decode(offset, text) or Progress(offset, offset, offset)
        self.window = PartitionWindow("g", progress, self.times())

    def publish(self, *keys: bytes | None) -> None:
        """Add records.  Some offsets are missing, as after a transaction."""
        for key in keys:
            count = len(self.model)
            offset = count + count // 7
            self.model.publish(offset, Stored(offset, key))

    def fetch(self, count: int) -> None:
        records = [known.message for offset, known in self.model.items() if offset >= self.window.position]
        self.window.fetched(entry_of("t", record) for record in records[:count])

    def commit(self, *, closing: bool = False) -> None:
        progress = self.window.progress(self.times(), closing=closing)
        self.committed = progress.offset, encode(progress)
        self.window.limit = progress.limit
        self.model.store()

    def exchange(self) -> None:
        self.fetch(1_000)
        self.commit()

    def crash(self) -> None:
        self.model.lose(died=True)
        self.restart()

    def close(self) -> None:
        """Stop the member while no handler is running."""
        self.model.release_all()
        self.commit(closing=True)
        self.restart()


@given(lots=st.randoms(use_true_random=True), steps=st.integers(5, 120))
@settings(deadline=None, max_examples=examples(300))
def test_whatever_happens_every_record_is_finished_in_its_keys_order(lots: random.Random, steps: int) -> None:
    """C1 C2 C3 C4 C6"""
    part = Partition()
    for _ in range(steps):
        match lots.choices(["publish", "fetch", "commit", "act", "crash", "close"], [6, 6, 5, 20, 0.6, 0.6])[0]:
            case "publish":
                part.publish(*lots.choices([b"a", b"b", b"c", None], k=lots.randint(1, 6)))
            case "fetch":
                part.fetch(lots.randint(1, 9))
            case "commit":
                part.commit()
            case "act":
                part.act(lots)
            case "crash":
                part.crash()
            case "close":
                part.close()
        part.now += lots.choice([0.0, 0.5, 3.0])
    part.finish_all()

    part.commit(closing=True)
    assert part.committed[0] == max(part.model, default=-1) + 1


def test_one_record_before_more_with_attempts_than_can_be_written_down_stops_nothing() -> None:
    """C1.  This happens when many records come back from a long wait, and their worker stops before it handles them."""
    part = Partition(*(Stored(offset, b"k") for offset in range(600)))
    crowd = {offset: Attempts(1) for offset in range(1, MAX_TRACKED_RECORDS + 100)}
    for offset in crowd:
        part.model.change(offset, failures=1)
    part.window = PartitionWindow("g", Progress(0, 600, 600, range(600), crowd), part.times())

    part.finish_all()

    assert not list(part.window.entries())


def attempts(part: Partition) -> dict[int, tuple[int, int, bool]]:
    """Return what the member knows of the attempts at the records that are delivered."""
    return {offset: (one.failures, one.crashes, one.redelivered) for offset, one in part.delivered().items()}


def test_attempts_survive_crashes_and_closings() -> None:
    """C4"""
    part = Partition(*(Stored(offset, b"%d" % offset) for offset in range(4)))
    part.exchange()
    part.take(10)
    part.retry(part.delivered()[0], 5)
    part.start(part.delivered()[1])
    part.finish(part.delivered()[3])
    part.commit()

    part.crash()
    part.exchange()
    part.take(10)

    assert attempts(part) == {1: (0, 1, True), 2: (0, 0, True)}  # record 0 waits, and record 3 is finished
    part.now += 6
    part.take(10)
    assert attempts(part)[0] == (1, 0, False)

    part.close()
    part.exchange()
    part.take(10)
    # The mark of record 2 is kept as an offset, and so record 0 before it is marked, too
    assert attempts(part) == {0: (1, 0, True), 1: (0, 1, True), 2: (0, 0, True)}


def partition_with_a_retry(delay: float, *, non_blocking: bool = False) -> Partition:
    """Return a partition with one record, which failed and waits."""
    part = Partition(Stored(0, b"k"))
    part.exchange()
    part.take(1)
    part.retry(part.delivered()[0], delay, non_blocking=non_blocking)
    return part


@pytest.mark.parametrize("fetched", [True, False])
@pytest.mark.parametrize("hours", [-1, 1])
def test_a_retry_waits_no_longer_because_a_member_before_had_a_wrong_clock(hours: int, fetched: bool) -> None:
    """C6.  It makes no difference whether the next member has fetched the record when it commits."""
    part = partition_with_a_retry(5)
    part.clock += hours * 3600.0
    part.commit()

    part.clock -= hours * 3600.0
    part.restart()
    part.fetch(fetched)
    part.commit()
    part.restart()
    part.exchange()
    part.now += 5.5  # each member rounds the time up
    part.take(1)

    assert part.delivered()[0].failures == 1


def test_while_nothing_changes_what_is_committed_stays_the_same() -> None:
    """Otherwise each commit of a member would contain all partitions where a record waits."""
    part = partition_with_a_retry(60)
    part.commit()
    before = part.committed

    part.now += 7
    part.commit()

    assert part.committed == before


def test_after_a_clean_end_no_record_is_marked_as_redelivered() -> None:
    """C8"""
    part = Partition(*(Stored(offset, b"k") for offset in range(5)))
    part.exchange()
    part.take(3)
    part.finish(part.delivered()[0])

    part.close()
    part.exchange()
    part.take(10)

    assert attempts(part) == dict.fromkeys((1, 2, 3, 4), (0, 0, False))


def test_what_is_fetched_and_held_is_bounded() -> None:
    """C10"""
    part = Partition(*(Stored(offset, b"k", b"x" * 1_000) for offset in range(10_000)))
    while part.window.wants_more() and part.window.position < 10_000:
        part.fetch(500)
    assert part.window.position < 5_000
    part.commit()
    part.take(100)
    assert not part.window.wants_more(), "the window fetches nothing until a good part of it is free"


def test_deliveries_wait_until_their_limit_is_committed() -> None:
    """C4"""
    part = Partition(*(Stored(offset, b"k") for offset in range(3)))
    part.fetch(3)
    part.take(10)
    assert part.delivered() == {}
    assert part.window.needs_limit
    part.commit()
    part.take(10)
    assert not part.window.needs_limit
    assert len(part.delivered()) == 3


def test_any_number_of_records_that_come_back_with_attempts_is_delivered_and_fits() -> None:
    """C4 C6"""
    part = Partition()
    for offset in range(3_000):
        failures = offset % 7
        notes = [("reliamq_group", b"g"), ("reliamq_failures", b"%d" % failures), ("reliamq_crashes", b"0")]
        part.model.publish(offset, Stored(offset, b"%d" % offset, headers=notes))
        part.model.change(offset, failures=failures)
    part.fetch(3_000)
    for _ in range(20):
        part.commit()
        assert len(part.committed[1]) <= MAX_CHARACTERS
        part.take(500)
        for entry in part.delivered().values():
            part.finish(entry)
    assert all(known.finished for known in part.model.values())


def test_a_partition_whose_attempts_fill_what_can_be_written_down_goes_on_after_a_restart() -> None:
    """C4"""
    part = Partition(*(Stored(offset, b"%d" % offset) for offset in range(1_000)))
    part.exchange()
    part.take(500)
    for entry in part.delivered().values():
        part.retry(entry, 1)
    part.commit()
    part.restart()
    part.now += 5
    part.exchange()

    part.take(1_000)

    assert len(part.delivered()) >= MAX_TRACKED_RECORDS


@pytest.mark.parametrize("non_blocking", [True, False])
def test_a_record_that_was_delivered_again_is_marked_when_its_member_dies(non_blocking: bool) -> None:
    """C4"""
    part = partition_with_a_retry(1, non_blocking=non_blocking)
    part.commit()
    part.now += 2
    part.take(1)  # a delivery alone commits nothing

    part.crash()
    part.exchange()
    part.take(1)

    assert attempts(part) == {0: (1, 0, True)}
