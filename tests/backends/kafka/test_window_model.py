"""A consumer's state for one partition, and the part of it that the committed progress preserves."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass

import pytest
from hypothesis import given, settings, strategies as st

from reliamq.parts.attempts import Attempts
from reliamq.parts.window import Entry
from reliamq_kafka.consuming.window import ClockReading, PartitionWindow, entry_of
from reliamq_kafka.wire.progress import MAX_CHARACTERS, MAX_TRACKED_RECORDS, PartitionProgress, decode, encode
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
attempt_counts = st.builds(
    Attempts,
    st.integers(0, 30),
    st.integers(0, 9),
    st.booleans(),
    st.booleans(),
    st.sampled_from([0.0, 1_700_000_000.1]),
)


@given(
    offset=offsets, ahead=st.sets(st.integers(0, 3_000)), marked=st.dictionaries(st.integers(0, 3_000), attempt_counts)
)
def test_progress_survives_a_round_trip(offset: int, ahead: set[int], marked: dict[int, Attempts]) -> None:
    """C4"""
    progress = PartitionProgress(
        offset=offset,
        known=offset + 3_000,
        limit=offset + 4_000,
        unfinished=sorted(offset + distance for distance in ahead),
        attempts={offset + distance: counts for distance, counts in marked.items()},
        at=1_700_000_000.0,
    )

    read = decode(offset, encode(progress))

    assert read == progress


@given(generator=st.randoms(use_true_random=True), spread=st.integers(1, 60))
@settings(deadline=None, max_examples=examples(4))
def test_encoded_progress_fits_the_limit_and_never_marks_a_pending_record_as_finished(
    generator: random.Random, spread: int
) -> None:
    """C1 C4"""
    unfinished = sorted(generator.sample(range(4_000 * spread), 4_000))
    attempts = {
        offset: Attempts(
            generator.randint(0, 40),
            generator.randint(0, 9),
            generator.random() < 0.5,
            True,
            generator.randint(0, 10**10) / 10,
        )
        for offset in generator.sample(unfinished, MAX_TRACKED_RECORDS)
    }
    progress = PartitionProgress(0, 4_000 * spread, 4_000 * spread, unfinished, attempts)

    text = encode(progress)

    assert len(text) <= MAX_CHARACTERS
    read = decode(0, text)
    assert read is not None
    assert [offset for offset in unfinished if offset < read.known] == list(read.unfinished)
    assert {offset: (state.failures, state.crashes) for offset, state in read.attempts.items()} == {
        offset: (state.failures, state.crashes) for offset, state in attempts.items()
    }


def test_metadata_that_reliamq_did_not_write_for_this_offset_is_ignored() -> None:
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
        encode(PartitionProgress(4, 9, 9)),  # an administrator moved the group to another offset
    ):
        assert decode(5, text) is None, text


class Partition(PartitionModel[Record]):
    """A partition and its committed progress. `clock` is how far the wall clock is ahead of `now`."""

    window: PartitionWindow

    def __init__(self, *records: Stored) -> None:
        super().__init__()
        for record in records:
            self.model.publish(record.offset, record)
        self.committed = (0, "")
        self.clock = 500_000.0
        self.restart()

    def name(self, entry: Entry[Record]) -> int:
        return entry.position

    def times(self) -> ClockReading:
        return ClockReading(self.now, self.now + self.clock)

    def restart(self) -> None:
        """Start a new consumer from the committed progress."""
        offset, text = self.committed
        progress = decode(offset, text) or PartitionProgress(offset, offset, offset)
        self.window = PartitionWindow("g", progress, self.times())

    def publish(self, *keys: bytes | None) -> None:
        """Add records. Some offsets are missing, as after a transaction."""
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
        """Stop the consumer while no handler is running."""
        self.model.release_all()
        self.commit(closing=True)
        self.restart()


@given(generator=st.randoms(use_true_random=True), steps=st.integers(5, 120))
@settings(deadline=None, max_examples=examples(150))
def test_every_record_is_finished_in_key_order_under_random_events(generator: random.Random, steps: int) -> None:
    """C1 C2 C3 C4 C6"""
    part = Partition()
    for _ in range(steps):
        match generator.choices(["publish", "fetch", "commit", "act", "crash", "close"], [6, 6, 5, 20, 0.6, 0.6])[0]:
            case "publish":
                part.publish(*generator.choices([b"a", b"b", b"c", None], k=generator.randint(1, 6)))
            case "fetch":
                part.fetch(generator.randint(1, 9))
            case "commit":
                part.commit()
            case "act":
                part.act(generator)
            case "crash":
                part.crash()
            case "close":
                part.close()
        part.now += generator.choice([0.0, 0.5, 3.0])
    part.finish_all()

    part.commit(closing=True)
    assert part.committed[0] == max(part.model, default=-1) + 1


def test_more_retried_records_than_the_tracking_limit_do_not_block_an_earlier_record() -> None:
    """C1: this happens if many long retries return, and the worker stops before it handles them."""
    part = Partition(*(Stored(offset, b"k") for offset in range(600)))
    retried = {offset: Attempts(1) for offset in range(1, MAX_TRACKED_RECORDS + 100)}
    for offset in retried:
        part.model.change(offset, failures=1)
    part.window = PartitionWindow("g", PartitionProgress(0, 600, 600, range(600), retried), part.times())

    part.finish_all()

    assert not list(part.window.entries())


def attempts(part: Partition) -> dict[int, tuple[int, int, bool]]:
    """Return the failures, crashes and redelivery flag of each delivered record."""
    return {offset: (state.failures, state.crashes, state.redelivered) for offset, state in part.delivered().items()}


def test_attempts_survive_crashes_and_shutdowns() -> None:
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
    # Redelivery is stored as an offset, so the flag of record 2 also applies to record 0.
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
def test_a_wrong_clock_of_the_previous_consumer_does_not_extend_a_retry_delay(hours: int, fetched: bool) -> None:
    """C6: it makes no difference whether the next consumer has fetched the record when it commits."""
    part = partition_with_a_retry(5)
    part.clock += hours * 3600.0
    part.commit()

    part.clock -= hours * 3600.0
    part.restart()
    part.fetch(fetched)
    part.commit()
    part.restart()
    part.exchange()
    part.now += 5.5  # each consumer rounds the time up
    part.take(1)

    assert part.delivered()[0].failures == 1


def test_committed_progress_is_stable_while_nothing_changes() -> None:
    """Otherwise each commit would contain every partition with a pending retry."""
    part = partition_with_a_retry(60)
    part.commit()
    before = part.committed

    part.now += 7
    part.commit()

    assert part.committed == before


def test_no_record_is_marked_as_redelivered_after_a_clean_shutdown() -> None:
    """C8"""
    part = Partition(*(Stored(offset, b"k") for offset in range(5)))
    part.exchange()
    part.take(3)
    part.finish(part.delivered()[0])

    part.close()
    part.exchange()
    part.take(10)

    assert attempts(part) == dict.fromkeys((1, 2, 3, 4), (0, 0, False))


def test_the_number_of_buffered_records_is_bounded() -> None:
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


@pytest.mark.full
def test_any_number_of_returned_retries_is_delivered_within_the_metadata_limit() -> None:
    """C4 C6"""
    part = Partition()
    for offset in range(3_000):
        failures = offset % 7
        headers = [("reliamq_group", b"g"), ("reliamq_failures", b"%d" % failures), ("reliamq_crashes", b"0")]
        part.model.publish(offset, Stored(offset, b"%d" % offset, headers=headers))
        part.model.change(offset, failures=failures)
    part.fetch(3_000)
    for _ in range(20):
        part.commit()
        assert len(part.committed[1]) <= MAX_CHARACTERS
        part.take(500)
        for entry in part.delivered().values():
            part.finish(entry)
    assert all(known.finished for known in part.model.values())


def test_a_partition_at_the_tracking_limit_resumes_after_a_restart() -> None:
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
def test_a_retried_record_is_marked_as_redelivered_after_a_crash(non_blocking: bool) -> None:
    """C4"""
    part = partition_with_a_retry(1, non_blocking=non_blocking)
    part.commit()
    part.now += 2
    part.take(1)  # a delivery alone commits nothing

    part.crash()
    part.exchange()
    part.take(1)

    assert attempts(part) == {0: (1, 0, True)}
