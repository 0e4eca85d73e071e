"""A time has the unit that its schema declares, or is refused."""

from __future__ import annotations

from copy import deepcopy
from datetime import UTC, date, datetime, time, timedelta
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, BeforeValidator, NaiveDatetime, create_model, model_validator

from reliamq.serializers import Avro
from reliamq.spi import InvalidMessage, Undecodable
from tests.core.serializers.avro_support import Consumer, read_field
from tests.core.serializers.support import avro_body, loaded, record

pytestmark = pytest.mark.anyio


def debezium(name: str, kind: str = "long") -> dict[str, Any]:
    return {"type": kind, "connect.version": 1, "connect.name": f"io.debezium.time.{name}"}


def connect(name: str, kind: str) -> dict[str, Any]:
    return {"type": kind, "connect.name": f"org.apache.kafka.connect.data.{name}"}


def logical(name: str) -> dict[str, Any]:
    return {"type": "long", "logicalType": name}


DAY = datetime(1970, 1, 15, tzinfo=UTC)
MILLIS = 14 * 86_400_000
DURATION = debezium("MicroDuration")
UNCHANGED = BeforeValidator(lambda value: value)


@pytest.mark.full
@pytest.mark.parametrize(
    ("schema", "number", "value"),
    [
        (debezium("Date", "int"), 14, DAY.date()),
        (debezium("Time", "int"), 1500, time(0, 0, 1, 500_000)),
        (debezium("MicroTime"), 1500, time(microsecond=1500)),
        (debezium("MicroTime"), -90_000_000_000, timedelta(hours=-25)),
        (debezium("NanoTime"), 2000, time(microsecond=2)),
        (debezium("Timestamp"), MILLIS, DAY),
        (debezium("MicroTimestamp"), -1, datetime(1969, 12, 31, 23, 59, 59, 999_999, UTC)),
        (debezium("NanoTimestamp"), MILLIS * 10**6, DAY),
        (["null", DURATION], 90_000_000, timedelta(seconds=90)),
        (debezium("MicroDuration", "double"), 9e7, timedelta(seconds=90)),
        (debezium("NanoDuration"), 90 * 10**9, timedelta(seconds=90)),
        (debezium("ZonedTimestamp", "string"), "1970-01-15T00:00:00Z", DAY),
        (debezium("ZonedTime", "string"), "01:02:03Z", time(1, 2, 3, tzinfo=UTC)),
        (debezium("Year", "int"), 2026, 2026),
        (connect("Date", "int"), 14, DAY.date()),
        (connect("Time", "int"), 1000, time(0, 0, 1)),
        (connect("Timestamp", "long"), MILLIS, DAY),
        (logical("timestamp-nanos"), MILLIS * 10**6, DAY),
        (logical("local-timestamp-nanos"), MILLIS * 10**6, datetime(1970, 1, 15)),
    ],
)
async def test_a_time_is_read_in_its_declared_unit(schema: Any, number: Any, value: Any) -> None:
    assert await read_field(type(value), schema, number) == value


def test_a_time_is_written_in_its_declared_unit() -> None:
    model = create_model("Row", at=(datetime, DAY), day=(date, DAY.date()), took=(timedelta, ...), raw=(int, 5))
    schema = record("Row", at=debezium("Timestamp"), day=debezium("Date", "int"), took=["null", DURATION], raw=DURATION)
    topic = loaded(model, serializer=Avro(schema))

    assert topic.message(model(took=90)).body == avro_body(
        1, schema, {"at": MILLIS, "day": 14, "took": 9 * 10**7, "raw": 5}
    )
    with pytest.raises(InvalidMessage, match="field 'at' would lose its microseconds"):
        topic.message(model(took=90, at=DAY.replace(microsecond=1)))


@pytest.mark.full
@pytest.mark.parametrize(
    ("annotation", "writer", "reader", "number", "value"),
    [
        (datetime, "long", logical("timestamp-millis"), MILLIS, DAY),
        (datetime, debezium("Timestamp"), "long", MILLIS, DAY),
        (datetime, logical("timestamp-millis"), "long", MILLIS, DAY),
        (datetime, debezium("MicroTimestamp"), logical("timestamp-millis"), MILLIS * 1000, DAY),
        (NaiveDatetime, debezium("Timestamp"), None, MILLIS, datetime(1970, 1, 15)),
        (int, logical("timestamp-millis"), "long", 2**63 - 1, 2**63 - 1),
        (Annotated[int, UNCHANGED], logical("timestamp-millis"), "long", MILLIS, MILLIS),
        (int, debezium("MicroTimestamp"), debezium("Timestamp"), MILLIS * 1000, MILLIS),
        (int, DURATION, None, 90, 90),
        (Any, DURATION, None, 90, 90),
        (Any, logical("timestamp-millis"), "long", MILLIS, DAY),
        (dict[str, timedelta], {"type": "map", "values": DURATION}, None, {"a": 10**6}, {"a": timedelta(seconds=1)}),
        (Annotated[timedelta, BeforeValidator(lambda it: it / 1e6)], DURATION, None, 10**6, timedelta(seconds=1)),
        (Annotated[datetime, UNCHANGED], debezium("NanoTimestamp"), None, MILLIS * 10**6, DAY),
        (
            Annotated[list[timedelta], UNCHANGED],
            {"type": "array", "items": DURATION},
            None,
            [1, 10**6],
            [timedelta(microseconds=1), timedelta(seconds=1)],
        ),
    ],
)
async def test_a_field_gets_the_form_that_it_declares(
    annotation: Any, writer: Any, reader: Any, number: Any, value: Any
) -> None:
    received = await read_field(annotation, writer, number, reader)

    assert (received, type(received)) == (value, type(value))


@pytest.mark.parametrize(
    ("annotation", "writer", "reader", "number", "reason"),
    [
        (datetime, debezium("NanoTimestamp"), None, 1, "nanoseconds"),
        (Annotated[datetime, UNCHANGED], debezium("NanoTimestamp"), None, 1, "nanoseconds"),
        (datetime, debezium("MicroTimestamp"), None, 2**63 - 1, "out of range"),
        (time, debezium("MicroTime"), None, -1, "not a time of day"),
        (datetime, DURATION, None, 1, "valid datetime"),
        (int, debezium("MicroTimestamp"), debezium("Timestamp"), 1, "cannot hold"),
    ],
)
async def test_a_time_that_would_change_is_refused(
    annotation: Any, writer: Any, reader: Any, number: int, reason: str
) -> None:
    with pytest.raises(Undecodable, match=f"field 'value'.*{reason}"):
        await read_field(annotation, writer, number, reader)


async def test_a_number_that_an_upcast_moves_keeps_its_unit() -> None:
    model = create_model("Row", took=(timedelta, ...), seconds=(int, ...), at=(datetime, ...))
    consumer = Consumer({model: record("Row", took=DURATION, seconds="long", at=logical("timestamp-millis"))})
    consumer.topic.upcast(model)(lambda body: {**body, "took": deepcopy(body)["old"], "seconds": body["old"] // 10**6})

    row = await consumer.read(record("Row", old=DURATION, at="long"), {"old": 90_000_000, "at": MILLIS})

    assert row == model(took=timedelta(seconds=90), seconds=90, at=DAY)


async def test_a_number_that_a_validator_moves_keeps_its_unit() -> None:
    class Call(BaseModel):
        took: timedelta

        @model_validator(mode="before")
        @classmethod
        def unwrap(cls, envelope: Any) -> Any:
            return envelope["after"]

    schema = record("Envelope", before=record("Value", took=DURATION), after="Value")
    call = await Consumer({Call: schema}).read(schema, {"before": {"took": 5}, "after": {"took": 90_000_000}})

    assert call.took == timedelta(seconds=90)


async def test_only_a_number_without_a_unit_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    await read_field(datetime, "long", MILLIS, logical("timestamp-millis"))
    assert "without a unit" not in caplog.text

    await read_field(datetime, "long", MILLIS)
    assert "field 'value' of Row receives a number without a unit" in caplog.text
