"""How plain bodies and structured CloudEvents are read and written, on any broker."""

from __future__ import annotations

import json
from base64 import b64encode
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, BeforeValidator, create_model
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import (
    CloudEvents,
    ConfigurationError,
    Delivery,
    InBody,
    InHeader,
    InvalidMessage,
    Message,
    Plain,
    Reliamq,
    Topic,
)
from reliamq.backends import open_backend
from reliamq.spi import NotSupported, Undecodable, message_from_attributes
from reliamq.testing.faults.fault import Fault
from tests.core.consuming.conftest import (
    default_settings,
    wait_for_dead_letters,
)
from tests.support.local_app import Cancelled, Order, working
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
EVENT = {"specversion": "1.0", "id": "17", "source": "/shop", "type": "Order", "data": {"number": 1}}


def raw(body: object, position: str = "orders/0/1", key: bytes | None = None, **headers: str) -> Message:
    """Return the message that a backend creates for a record that is not a CloudEvent."""
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    return Message("orders", data, position, "", "broker", datetime.now(UTC), key, headers=headers)


def as_backend_reads(topic: Topic[Any], message: Message) -> tuple[str, str, bytes | None]:
    external = topic.reader.for_backend()
    assert external is not None
    read = external.read(message)
    return read.type, read.id, read.key


async def test_an_external_topic_runs_on_the_embedded_broker_like_any_other(sql_app: Reliamq) -> None:
    """C13 I1 C11: with messages as an external system would write them."""
    orders = sql_app.topic("orders", Order, external=Plain(id=InBody("number")), key=lambda _: "ada")
    seen = []

    @sql_app.handler(orders, group="g", effects="transaction")
    async def handle(order: Order, session: AsyncSession, delivery: Delivery) -> None:
        seen.append(delivery.message.id)

    async with working(sql_app):
        for position, body in enumerate([{"number": 1}, {"number": 1}, {"nomber": 2}]):
            await sql_app.publish(raw(body, str(position), b"ada"))
        await orders.publish(Order(number=3))
        await eventually(lambda: len(seen) == 2)
        (record,) = await wait_for_dead_letters(sql_app)

    assert seen == ["1", "3"]
    assert [spec.name for spec in sql_app.specs()] == ["orders"]
    assert record.message.body == b'{"nomber": 2}'
    assert "it has no id: there is no field 'number'" in record.reason


async def test_a_structured_event_is_handled_once_on_any_topic(sql_app: Reliamq) -> None:
    """I1"""
    orders = sql_app.topic("orders", Order)
    seen = list[Message]()

    @sql_app.handler(orders, group="g", effects="transaction", concurrency=1)
    async def handle(order: Order, session: AsyncSession, delivery: Delivery) -> None:
        seen.append(delivery.message)

    async with working(sql_app):
        for position, attributes in enumerate([{"subject": "first"}, {}, {"source": "/branch"}]):
            await sql_app.publish(raw(EVENT | attributes, str(position), b"k"))
        await eventually(lambda: len(seen) == 2)

    assert [(message.id, dict(message.headers)) for message in seen] == [
        ("/shop 17", {"subject": "first"}),
        ("/branch 17", {}),
    ]


def test_a_backend_without_support_for_external_topics_fails_before_it_declares_any() -> None:
    """C13"""
    app = Reliamq(backend=Fault(frozenset()).wrap(open_backend("kafka://localhost")))
    app.topic("orders", Order, external=CloudEvents())

    with pytest.raises(NotSupported, match="topic 'orders' is external, and backend 'kafka' does not"):
        app.specs()


@pytest.mark.parametrize(
    ("plain", "expected"),
    [
        (Plain(type=InHeader("kind")), ("Cancelled", "orders/0/1", b"record")),
        (Plain(type=InBody("meta.kind"), id=InBody("meta.id")), ("Order", "Order 7", b"record")),
        (Plain(type=lambda message: Order, id=InHeader("uuid"), key=InBody("account")), ("Order", "u-1", b"ada")),
        (Plain(type=InBody("a.b"), key=InHeader("missing")), ("dotted", "orders/0/1", None)),
    ],
)
def test_type_id_and_key_of_a_plain_message_are_read_from_the_declared_locations(
    plain: Plain, expected: tuple[object, ...]
) -> None:
    body = {"number": 1, "account": "ada", "meta": {"kind": "Order", "id": 7}, "a.b": "dotted"}
    message = raw(body, key=b"record", kind="Cancelled", uuid="u-1")

    assert as_backend_reads(Topic("orders", Order, Cancelled, external=plain), message) == expected


def test_the_key_function_of_a_topic_wins_over_the_key_of_the_record() -> None:
    """C3: a routing key such as order.placed says nothing about order."""
    orders = Topic("orders", Order, key=lambda order: order.account, external=Plain())

    assert as_backend_reads(orders, raw({"number": 1, "account": "bob"}, key=b"order.placed"))[2] == b"bob"
    assert as_backend_reads(orders, raw({}, key=b"order.placed"))[2] == b"order.placed"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_json_is_read_in_every_unicode_encoding(encoding: str) -> None:
    body = {"number": 1, "account": "Zoë"}
    for external, document in ((Plain(id=InBody("number")), body), (CloudEvents(), EVENT | {"data": body})):
        message = raw(json.dumps(document, ensure_ascii=False).encode(encoding))

        assert Topic("orders", Order, external=external).decode(message) == Order(number=1, account="Zoë")


def test_an_id_that_the_inbox_cannot_store_is_replaced_by_its_hash() -> None:
    """I1"""
    orders = Topic("orders", Order, external=Plain(id=InHeader("id")))
    ids = [as_backend_reads(orders, raw({}, id=text))[1] for text in ("a" * 300, "a" * 301, "a\n", "a" * 300)]

    assert [len(message_id) for message_id in ids] == [32] * 4
    assert len(set(ids)) == 3


@pytest.mark.parametrize(
    ("external", "body", "expected"),
    [
        (Plain(id=InHeader("uuid")), {}, "it has no id: there is no header 'uuid', or it is empty"),
        (Plain(id=InBody("id")), {"id": 1.5}, "its id must be text or an integer, not float 1.5"),
        (Plain(id=InBody("id")), b"\xff<xml>", "its body is not JSON"),
        (Plain(id=InBody("id")), b"[" * 100_000, "its body is not JSON"),
        (Plain(type=InBody("t")), {"t": "a\nb"}, "its type must be 1 to 255 printable characters"),
        (Plain(type=lambda message: message.headers["t"]), {}, "the function for its type failed: KeyError: 't'"),
        (Plain(type=lambda message: None), {}, "it has no type: the function returned none"),
        (Plain(), b"", "body is not a valid Order"),
        (CloudEvents(), {"number": 1}, "it has no CloudEvents attribute 'id'"),
        (CloudEvents(), EVENT | {"source": None}, "its structured CloudEvent has no attribute 'source'"),
        (CloudEvents(), EVENT | {"x" * 201: 1}, "an attribute name of more than 200 bytes"),
        (CloudEvents(), EVENT | {"time": "noon"}, "attribute 'time' is not an RFC 3339 timestamp"),
        (CloudEvents(), EVENT | {"data_base64": "?"}, "data_base64 that is not valid Base64"),
    ],
)
def test_an_unreadable_message_reports_the_reason_and_never_raises_in_a_backend(
    external: Any, body: object, expected: str
) -> None:
    """C11"""
    orders = Topic("orders", Order, external=external, key=lambda order: order.account)

    assert as_backend_reads(orders, raw(body))[1] == "orders/0/1"
    with pytest.raises(Undecodable, match=expected):
        orders.decode(raw(body))


def test_a_structured_event_may_have_its_data_in_base64_a_time_and_a_key() -> None:
    attributes = {"data_base64": b64encode(b'{"number": 2}').decode(), "time": "2026-01-02T03:04:05+00:00"}
    event = raw({**EVENT, **attributes, "data": None, "partitionkey": "ada", "datacontenttype": "application/json"})
    orders = Topic("orders", Order, external=CloudEvents())

    assert as_backend_reads(orders, event) == ("Order", "/shop 17", b"ada")
    assert orders.decode(event) == Order(number=2)


def test_a_plain_message_is_published_with_the_headers_that_its_consumers_read() -> None:
    plain = Plain(type=InHeader("kind"), id=InHeader("uuid"), key=InHeader("customer"))
    orders = Topic("orders", Order, Cancelled, key=lambda _: "ada", external=plain)

    assert orders.message(Order(number=1), id="u-1").headers == {"kind": "Order", "uuid": "u-1", "customer": "ada"}


def test_a_plain_message_that_readers_would_misread_is_refused() -> None:
    class Tagged(BaseModel):
        kind: str = "tagged"

    with pytest.raises(InvalidMessage, match="consumers would read it as type 'tagged', but its model is 'Tagged'"):
        Topic("orders", Tagged, external=Plain(type=InBody("kind"))).message(Tagged())


@pytest.mark.parametrize(
    ("declare", "expected"),
    [
        (lambda: Topic("t", Order, external=True), r"topic 't': external must be CloudEvents\(\) or Plain"),
        (lambda: Topic("t", Order, Cancelled, external=Plain()), "must say which of .* a message is"),
        (lambda: Plain(id="number"), r"Plain: id must be InHeader\(…\), InBody\(…\) or a plain function"),
        (lambda: Plain(routes="a.*"), "Plain: routes must be a list of patterns"),
        (lambda: CloudEvents(routes=["a"], queue="q"), "CloudEvents: routes must be omitted with queue="),
        (lambda: InBody(""), "InBody: path must be a name"),
    ],
)
def test_a_wrong_declaration_names_the_argument(declare: Any, expected: str) -> None:
    with pytest.raises(ConfigurationError, match=expected):
        declare()


def test_foreign_is_an_alias_of_external_and_giving_both_is_refused() -> None:
    plain = Plain(id=InBody("number"))

    for declare in (Topic, Reliamq().topic):
        assert declare("old", Order, foreign=plain).foreign is plain
        assert declare("new", Order, external=plain).foreign is plain

        with pytest.raises(ConfigurationError, match="topic 'both': foreign= is an alias of external="):
            declare("both", Order, external=plain, foreign=plain)


@pytest.mark.full
async def test_renaming_the_only_model_of_a_plain_topic_repeats_no_effect(broker: str, tmp_path: Path) -> None:
    """I1"""
    seen: list[int] = []
    for last, name in enumerate(("Invoice", "Bill"), 1):
        app = Reliamq(default_settings(broker, tmp_path))
        model = create_model(name, number=int)

        async def handle(document: Any, session: AsyncSession) -> None:
            seen.append(document.number)

        handle.__annotations__ |= {"document": model}
        orders = app.topic("orders", model, external=Plain(id=InBody("number")))
        app.handler(orders, group="g", effects="transaction")(handle)
        async with working(app):
            for number in range(1, last + 1):
                await app.publish(raw({"number": number}, f"{name} {number}", b"k"))
            await eventually(lambda: last in seen)  # noqa: B023

    assert seen == [1, 2]


def test_a_validator_that_crashes_does_not_reach_the_backend() -> None:
    """C11"""

    class Careless(BaseModel):
        account: Annotated[str, BeforeValidator(lambda value: value.strip())]

    orders = Topic("orders", Careless, key=lambda model: model.account, external=Plain())

    assert as_backend_reads(orders, raw({"account": None})) == ("Careless", "orders/0/1", None)


def test_a_number_is_a_key_and_a_key_function_that_fails_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    """C3"""
    orders = Topic("orders", Order, key=lambda order: 10 // order.number, external=Plain())

    assert [as_backend_reads(orders, raw({"number": number}))[2] for number in (5, 0, 0)] == [b"2", None, None]
    assert caplog.text.count("its key function failed") == 1


def test_an_event_with_a_time_zone_offset_is_not_mistaken_for_a_native_message() -> None:
    """I1"""
    attributes = {"id": "1", "type": "Order", "source": "/a", "time": "2026-01-02T03:04:05+02:00"}
    event = message_from_attributes("orders", b"{}", None, attributes | {"datacontenttype": "application/json"}, {})

    assert as_backend_reads(Topic("orders", Order, external=CloudEvents()), event)[1] == "/a 1"


def test_the_header_with_the_id_may_be_given_by_the_caller() -> None:
    """P4"""
    message = Topic("orders", Order, external=Plain(id=InHeader("id"))).message(Order(number=1), headers={"id": "mine"})

    assert (message.id, message.headers) == ("mine", {"id": "mine"})
