"""The fast path for decoding standard records returns the same message as the general decoder."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import given, strategies as st

from reliamq.spi import Message
from reliamq_kafka.wire import records as kafka
from reliamq_redis.wire import records as redis
from tests.backends.kafka.test_window_model import Stored

text = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=8)
standard_messages = st.builds(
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
standard_messages |= standard_messages.map(lambda message: replace(message, key=None, sequence=None))
UNUSUAL_VALUES = (b"", b"\xff", b"0.3", b" 7", b"2026-01-01T00:00:00Z", b"2026-01-01t00:00:00+00:00", b"never+00:00")
UNUSUAL_NAMES = ("onlygroup", "sequence", "id", "reliamq-for", "other")
MESSAGE = Message("t", b"{}", "7", "Order", "shop", datetime(2026, 1, 1, tzinfo=UTC), b"key")


def variants(pairs: Sequence[Any], names: Sequence[object], values: Sequence[object]) -> list[list[Any]]:
    """Return the names and values with one of them changed, duplicated, omitted or added, in each possible way."""
    changed = [
        [*pairs[:index], *middle, *pairs[index + 1 :]]
        for index, (name, value) in enumerate(pairs)
        for middle in (
            [],
            [(name, value)] * 2,
            *([(name, unusual)] for unusual in values),
            *([(unusual, value)] for unusual in names),
        )
    ]
    return [*changed, *([*pairs, (name, value)] for name in names for value in values), [*reversed(pairs)]]


@pytest.mark.full
@given(standard_messages)
def test_a_standard_message_round_trips_through_the_redis_encoding(message: Message) -> None:
    """P4"""
    assert redis.decode_fast("t", redis.fields_of(message)) == message


@pytest.mark.full
@given(standard_messages)
def test_a_standard_message_round_trips_through_the_kafka_encoding(message: Message) -> None:
    """P4"""
    assert kafka.decode_standard_record("t", kafka.record_of(message)) == message


def test_an_unusual_redis_entry_falls_back_or_decodes_identically() -> None:
    """C11"""
    for fields in (redis.fields_of(MESSAGE), redis.fields_of(replace(MESSAGE, sequence=3))):
        pairs = list(zip(fields[::2], fields[1::2], strict=True))
        for variant in variants(pairs, [name.encode() for name in UNUSUAL_NAMES], UNUSUAL_VALUES):
            unusual = [part for pair in variant for part in pair]
            if (message := redis.decode_fast("t", unusual)) is not None:
                assert message == redis.message_of("t", unusual)
                assert message.only_group is None
                assert not redis.internal_fields(unusual)


def test_an_unusual_kafka_record_falls_back_or_decodes_identically() -> None:
    """C11"""
    for headers in (kafka.headers_of(MESSAGE), kafka.headers_of(replace(MESSAGE, sequence=3))):
        for unusual in variants(
            headers, [*(f"ce_{name}" for name in UNUSUAL_NAMES), "reliamq_group"], [*UNUSUAL_VALUES, None]
        ):
            if (message := kafka.decode_standard_record("t", Stored(0, b"key", b"{}", unusual))) is not None:
                assert message == kafka.message_of("t", b"key", b"{}", unusual)
                assert not any(name.startswith(kafka.INTERNAL_PREFIX) for name, _ in unusual)


def test_a_tombstone_does_not_take_the_fast_path() -> None:
    assert kafka.decode_standard_record("t", Stored(0, b"key", None, kafka.headers_of(MESSAGE))) is None
