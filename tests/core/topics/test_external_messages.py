"""Messages from external systems: their identity, and the errors for unreadable attributes."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone

import pytest

from reliamq import Message
from reliamq.spi import cloudevent_attributes, message_from_attributes
from reliamq.spi.messages import why_unreadable

UUID = "01a29b10-a2a0-77f0-bb22-6fbf897e2102"
ATTRIBUTES = {
    "id": "17",
    "type": "Order",
    "source": "/shop",
    "time": "2026-01-02T03:04:05.5Z",
    "datacontenttype": "x/y",
}


def read(**changes: str | None) -> Message:
    attributes = {name: text for name, text in (ATTRIBUTES | changes).items() if text is not None}
    return message_from_attributes("orders", b"{}", None, attributes, {})


def test_an_id_is_unique_within_its_source_only() -> None:
    first = read()
    second = read(source="/branch")

    assert first.id == "/shop 17"
    assert second.id == "/branch 17"
    assert (first.source, second.source) == ("/shop", "/branch")


def test_a_long_source_gives_an_id_that_tables_can_hold() -> None:
    ids = {read(source="/" + "x" * 300).id, read(source="/" + "x" * 301).id}

    assert len(ids) == 2
    assert max(map(len, ids)) <= 200


def test_a_uuid_is_unique_by_itself() -> None:
    assert read(id=UUID).id == UUID
    assert read(id=UUID.upper()).id == UUID.upper()


def test_an_external_message_keeps_its_id_when_it_is_stored_again() -> None:
    """Dead letters, replays and retries store a message again."""
    for first in (read(), read(time=None), read(datacontenttype=None), read(source="/" + "x" * 300)):
        stored = cloudevent_attributes(first)

        assert message_from_attributes("orders", b"{}", None, stored, {}).id == first.id


@pytest.mark.parametrize("id", [UUID, "17", "payment 17", "/shop 17"])
@pytest.mark.parametrize(
    "time",
    [
        datetime(2026, 1, 2, 3, 4, 5, 6, UTC),
        datetime(2026, 1, 2, tzinfo=UTC),
        datetime(2026, 1, 2, tzinfo=timezone(timedelta(hours=-3))),
        datetime(2026, 1, 2),  # an application may set a naive time
    ],
)
def test_a_message_from_reliamq_keeps_its_id_with_any_time_format(id: str, time: datetime) -> None:
    message = Message("orders", b"{}", id, "Order", "/shop", time, sequence=3)

    assert message_from_attributes("orders", b"{}", None, cloudevent_attributes(message), {}) == message


def test_a_time_may_be_missing_or_written_in_lower_case() -> None:
    assert read(time="2026-01-02t03:04:05z").time == datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
    assert abs(read(time=None).time - datetime.now(UTC)) < timedelta(minutes=1)


def test_an_external_sequence_need_not_be_a_number() -> None:
    assert read(sequence="b-7").sequence is None
    assert read(sequence="7").sequence == 7


@pytest.mark.parametrize("prefix", ["", "ce_", "cloudEvents:"])
@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"id": None}, "it has no CloudEvents attribute 'id'"),
        ({"source": None}, "it has no CloudEvents attribute 'source'"),
        ({"id": ""}, "its CloudEvents attribute 'id' is empty"),
        ({"type": ""}, "its CloudEvents attribute 'type' is empty"),
        ({"time": "yesterday"}, "its CloudEvents attribute 'time' is not an RFC 3339 timestamp: 'yesterday'"),
        ({}, "its headers are not all text"),
    ],
)
def test_the_cause_of_an_unreadable_message_is_reported(
    prefix: str, changes: dict[str, str | None], error: str
) -> None:
    headers = {prefix + name: text for name, text in (ATTRIBUTES | changes).items() if text is not None}

    assert why_unreadable({**headers, "colour": "red"}) == error


@pytest.mark.parametrize("time", ["2026-01-02T03:04:05Z", "2026-01-02T03:04:05+00:00"])
def test_an_event_with_an_empty_id_cannot_be_read_whatever_its_time(time: str) -> None:
    """All such events would be deduplicated as one message."""
    with pytest.raises(ValueError, match="attribute 'id' is empty"):
        read(id="", time=time)
