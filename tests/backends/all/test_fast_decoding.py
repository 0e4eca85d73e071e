"""Backends read what reliamq wrote in the usual way more quickly, and get the same message as in the general way."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from hypothesis import given, strategies as st

from reliamq.spi import Message
from reliamq_kafka.wire import records as kafka
from reliamq_redis.wire import records as redis
from tests.backends.kafka.test_window_model import Stored

text = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=8)
usual = st.builds(
    Message,
    topic=st.just("t"),
    body=st.binary(max_size=8),
    id=text,
    type=text,
    source=text,
    time=st.datetimes(timezones=st.just(UTC)),
    key=st.binary(max_size=4),
    content_type=text,
    sequence=st.none() | st.integers(0, 2**63),
)
usual |= usual.map(lambda message: replace(message, key=None, sequence=None))
ODD_VALUES = (b"", b"\xff", b"0.3", b" 7", b"2026-01-01T00:00:00Z", b"2026-01-01t00:00:00+00:00", b"never+00:00")
ODD_NAMES = ("onlygroup", "sequence", "id", "reliamq-for", "other")
MESSAGE = Message("t", b"{}", "7", "Order", "shop", datetime(2026, 1, 1, tzinfo=UTC), b"key")


def variants(pairs: Sequence[Any], names: Sequence[object], values: Sequence[object]) -> list[list[Any]]:
    """Return the names and values with one of them changed, doubled, left out or added, in each possible way."""
    changed = [
        [*pairs[:place], *middle, *pairs[place + 1 :]]
        for place, (name, value) in enumerate(pairs)
        for middle in (
            [],
            [(name, value)] * 2,
            *([(name, odd)] for odd in values),
            *([(odd, value)] for odd in names),
        )
    ]
    return [*changed, *([*pairs, (name, value)] for name in names for value in values), [*reversed(pairs)]]


@given(usual)
def test_a_usual_message_comes_back_from_redis_as_it_was(message: Message) -> None:
    """P4"""
    assert redis.decode_fast("t", redis.fields_of(message)) == message


@given(usual)
def test_a_usual_message_comes_back_from_kafka_as_it_was(message: Message) -> None:
    """P4"""
    assert kafka.decode_standard_record("t", kafka.record_of(message)) == message


def test_an_odd_entry_of_redis_is_read_in_the_general_way_or_with_the_same_result() -> None:
    """C11"""
    for fields in (redis.fields_of(MESSAGE), redis.fields_of(replace(MESSAGE, sequence=3))):
        pairs = list(zip(fields[::2], fields[1::2], strict=True))
        for variant in variants(pairs, [name.encode() for name in ODD_NAMES], ODD_VALUES):
            odd = [part for pair in variant for part in pair]
            if (message := redis.decode_fast("t", odd)) is not None:
                assert message == redis.message_of("t", odd)
                assert message.only_group is None
                assert not redis.internal_fields(odd)


def test_an_odd_record_of_kafka_is_read_in_the_general_way_or_with_the_same_result() -> None:
    """C11"""
    for headers in (kafka.headers_of(MESSAGE), kafka.headers_of(replace(MESSAGE, sequence=3))):
        for odd in variants(headers, [*(f"ce_{name}" for name in ODD_NAMES), "reliamq_group"], [*ODD_VALUES, None]):
            if (message := kafka.decode_standard_record("t", Stored(0, b"key", b"{}", odd))) is not None:
                assert message == kafka.message_of("t", b"key", b"{}", odd)
                assert not any(name.startswith(kafka.INTERNAL_PREFIX) for name, _ in odd)


def test_a_record_without_a_value_is_not_usual_because_its_message_could_not_make_it_again() -> None:
    assert kafka.decode_standard_record("t", Stored(0, b"key", None, kafka.headers_of(MESSAGE))) is None
