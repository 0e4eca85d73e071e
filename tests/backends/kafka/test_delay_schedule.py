"""A delay is split into a bounded number of tiers, and never ends early (C6)."""

from __future__ import annotations

import math
from datetime import timedelta

import pytest
from hypothesis import given, strategies as st

from reliamq.parts.attempts import Attempts
from reliamq_kafka.delays.state import (
    DELAY_TIERS,
    DelayState,
    attempts_of,
    due_at,
    group_of,
    initial_state,
    original_headers,
    return_headers,
)

DAY = 24 * 3600
delays = st.timedeltas(timedelta(seconds=0.1), timedelta(days=30)) | st.timedeltas(
    timedelta(seconds=0.1), timedelta(minutes=2)
)
lateness = st.one_of(st.just(0.0), st.floats(0, 1.5), st.floats(0, DAY))
names = st.text(max_size=20)
headers = st.lists(st.tuples(st.sampled_from(["a", "ce_id", "reliamq_header_x", "reliamq_left"]), st.binary()))


@pytest.mark.full
@given(delay=delays, late=st.lists(lateness, min_size=30, max_size=30), partitions=st.integers(14, 24))
def test_every_delay_takes_a_bounded_number_of_tiers_and_never_ends_early(
    delay: timedelta, late: list[float], partitions: int
) -> None:
    """C6"""
    delayed = initial_state("t", "g", Attempts(), delay)
    longest = 1 << (min(partitions, DELAY_TIERS) - 1)
    max_waits = math.ceil(delay.total_seconds() / longest) + DELAY_TIERS
    elapsed = 0.0
    waits = 0
    total_lateness = 0.0
    while delayed.left or not waits:
        number, delayed = delayed.into(partitions)
        assert number < min(partitions, DELAY_TIERS)
        behind = late[waits] if waits < len(late) else 0.0
        delayed = delayed.late(behind)
        elapsed += (1 << number) + behind
        total_lateness += behind
        waits += 1
        assert waits <= max_waits

    assert elapsed >= delay.total_seconds() - 1e-6
    assert elapsed <= delay.total_seconds() + 1 + total_lateness + 1e-6


@given(delay=delays)
def test_a_delay_takes_the_longest_tiers_first_and_is_rounded_up_by_less_than_a_second(delay: timedelta) -> None:
    """C6"""
    delayed = initial_state("t", "g", Attempts(), delay)
    waits = list[int]()
    while delayed.left:
        number, delayed = delayed.into(DELAY_TIERS)
        waits.append(number)

    assert waits == sorted(waits, reverse=True)
    assert len(set(waits[:-1])) >= len([tier for tier in waits[:-1] if tier < DELAY_TIERS - 1])
    total = sum(1 << number for number in waits)
    assert 0 <= total - delay.total_seconds() < 1
    assert len(waits) <= 5 + DELAY_TIERS


@given(seconds=st.integers(1, 30 * DAY), late=st.floats(0, 100 * DAY))
def test_lateness_of_a_minute_or_more_is_subtracted_from_the_remaining_delay(seconds: int, late: float) -> None:
    left = DelayState("t", "g", 0, 0, seconds).late(late).left

    assert left == (seconds if late < 60 else max(0, seconds - math.floor(late)))


def test_a_record_is_due_at_its_timestamp_plus_the_duration_of_its_tier() -> None:
    assert due_at(0, 1_700_000_000_500) == 1_700_000_001.5
    assert due_at(19, 1_000) == 1 + 524_288


@pytest.mark.full
@given(own=headers, topic=names, group=names, failures=st.integers(0, 99), crashes=st.integers(0, 9), delay=delays)
def test_a_returned_record_has_its_original_headers_and_its_attempts(
    own: list[tuple[str, bytes]], topic: str, group: str, failures: int, crashes: int, delay: timedelta
) -> None:
    """C4 C6"""
    delayed = initial_state(topic, group, Attempts(failures, crashes), delay)
    stored = [*original_headers(own), *delayed.headers()]

    assert DelayState.read(stored) == delayed
    returned = return_headers(stored, delayed)
    original = [(name, data) for name, data in own if name != "reliamq_left"]
    assert returned[: len(original)] == original
    assert ("ce_onlygroup", group.encode()) in returned
    assert attempts_of(returned, group) == Attempts(failures, crashes)
    assert attempts_of(returned, group + "x") == Attempts()
    assert group_of(returned) == group
    assert original_headers(returned) == [*original, ("ce_onlygroup", group.encode())]


def test_a_record_that_was_never_delayed_has_no_attempts() -> None:
    assert attempts_of([("ce_id", b"1")], "g") == Attempts()
    assert attempts_of([("reliamq_group", b"g"), ("reliamq_failures", b"many")], "g") == Attempts()
    assert group_of([("ce_id", b"1")]) is None
