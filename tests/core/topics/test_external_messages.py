"""Messages of other programs: what makes two of them one, and what people are told of those that nobody can read."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone

import pytest

from reliamq import Message
from reliamq.spi import cloudevent_attributes, message_from_attributes
from reliamq.spi.messages import why_unreadable

UUID = "01a29b10-a2a0-77f0-bb22-6fbf897e2102"
THEIRS = {"id": "17", "type": "Order", "source": "/shop", "time": "2026-01-02T03:04:05.5Z", "datacontenttype": "x/y"}


def read(**changes: str | None) -> Message:
    attributes = {name: text for name, text in (THEIRS | changes).items() if text is not None}
    return message_from_attributes("orders", b"{}", None, attributes, {})


def test_an_id_is_unique_within_its_source_only() -> None:
    one, other = read(), read(source="/branch")

    assert one.id == "/shop 17"
    assert other.id == "/branch 17"
    assert (one.source, other.source) == ("/shop", "/branch")


def test_a_long_source_gives_an_id_that_tables_can_hold() -> None:
    ids = {read(source="/" + "x" * 300).id, read(source="/" + "x" * 301).id}

    assert len(ids) == 2
    assert max(map(len, ids)) <= 200


def test_a_uuid_is_unique_by_itself() -> None:
    assert read(id=UUID).id == UUID
    assert read(id=UUID.upper()).id == UUID.upper()


def test_a_foreign_message_keeps_its_identity_when_it_is_stored_again() -> None:
    """As a dead letter, for a replay, or while it waits for its retry."""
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
        datetime(2026, 1, 2),  # a message of one's own may have it
    ],
)
def test_what_reliamq_wrote_keeps_its_id_whatever_its_time(id: str, time: datetime) -> None:
    message = Message("orders", b"{}", id, "Order", "/shop", time, sequence=3)

    assert message_from_attributes("orders", b"{}", None, cloudevent_attributes(message), {}) == message


def test_a_time_may_be_missing_or_written_in_lower_case() -> None:
    assert read(time="2026-01-02t03:04:05z").time == datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
    assert abs(read(time=None).time - datetime.now(UTC)) < timedelta(minutes=1)


def test_a_sequence_of_others_need_not_be_a_number() -> None:
    assert read(sequence="b-7").sequence is None
    assert read(sequence="7").sequence == 7


@pytest.mark.parametrize("prefix", ["", "ce_", "cloudEvents:"])
@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"id": None}, "it has no CloudEvents attribute 'id'"),
        ({"source": None}, "it has no CloudEvents attribute 'source'"),
        ({"id": ""}, "its CloudEvents attribute 'id' is empty"),
        ({"type": ""}, "its CloudEvents attribute 'type' is empty"),
        ({"time": "yesterday"}, "its CloudEvents attribute 'time' is not an RFC 3339 timestamp: 'yesterday'"),
        ({}, "its headers are not all text"),
    ],
)
def test_what_cannot_be_read_is_told_by_its_cause(prefix: str, changes: dict[str, str | None], said: str) -> None:
    headers = {prefix + name: text for name, text in (THEIRS | changes).items() if text is not None}

    assert why_unreadable({**headers, "colour": "red"}) == said


@pytest.mark.parametrize("time", ["2026-01-02T03:04:05Z", "2026-01-02T03:04:05+00:00"])
def test_an_event_with_an_empty_id_cannot_be_read_whatever_its_time(time: str) -> None:
    """All such events would count as one."""
    with pytest.raises(ValueError, match="attribute 'id' is empty"):
        read(id="", time=time)
