"""Messages are converted to Kafka records and back without change, with any header names (P1 C11)."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from aiokafka.partitioner import murmur2
from hypothesis import given, strategies as st

from reliamq.spi import Message
from reliamq_kafka.wire.records import hash_of, headers_of, message_of, partition_of, readable, time_of

text = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
names = text | st.sampled_from(["ce_id", "ce_traceparent", "ce_partitionkey", "content-type", "reliamq_x"])
times = st.datetimes(min_value=datetime(1971, 1, 1), timezones=st.just(UTC))
messages = st.builds(
    Message,
    topic=st.just("t"),
    body=st.binary(max_size=20),
    id=text.filter(bool),
    type=text,
    source=text,
    time=times,
    key=st.none() | st.binary(max_size=10),
    content_type=text,
    sequence=st.none() | st.integers(0, 2**63),
    only_group=st.none() | text,
    headers=st.dictionaries(names, text, max_size=4),
)


@given(message=messages)
def test_a_message_survives_a_round_trip(message: Message) -> None:
    assert message_of("t", message.key, message.body, headers_of(message)) == message


@pytest.mark.full
@given(message=messages, value=text)
def test_an_unknown_attribute_becomes_a_header_with_the_same_name(message: Message, value: str) -> None:
    """An external producer's attribute is republished unchanged."""
    headers = [*headers_of(message), ("ce_external", value.encode())]
    read = message_of("t", message.key, message.body, headers)

    assert read.headers["ce_external"] == value
    assert ("ce_external", value.encode()) in headers_of(read)


@pytest.mark.full
@given(message=messages, value=st.none() | st.binary())
def test_an_added_header_with_any_value_does_not_prevent_decoding(message: Message, value: bytes | None) -> None:
    headers = [*headers_of(message), ("added", value)]

    assert message_of("t", message.key, message.body, headers).id == message.id


@given(key=st.binary(max_size=40))
def test_the_default_partitioner_matches_murmur2(key: bytes) -> None:
    assert hash_of(key) == murmur2(key) & 0x7FFFFFFF


def test_the_crc32_partitioner_matches_librdkafka() -> None:
    """The expected values are from its partitioner `consistent_random`, with seven partitions."""
    stored = {"a": 4, "ada": 1, "order-17": 0, "é": 4, "x" * 40: 2}

    assert {key: partition_of(key.encode(), 7, "crc32") for key in stored} == stored


@pytest.mark.full
@given(headers=st.lists(st.tuples(text, st.none() | st.binary())))
def test_any_header_can_be_converted_to_text(headers: list[tuple[str, bytes | None]]) -> None:
    assert readable(headers).keys() == {name for name, _ in headers}
    "".join(readable(headers).values()).encode()


@given(milliseconds=st.integers(-(2**63), 2**63 - 1))
def test_any_timestamp_can_be_converted_to_a_datetime(milliseconds: int) -> None:
    """For example, a producer may send microseconds by mistake."""
    assert time_of(milliseconds).tzinfo is UTC


def test_a_valid_timestamp_is_converted_exactly() -> None:
    assert time_of(1500) == datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=1.5)
