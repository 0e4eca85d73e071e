"""Serializers and transforms. This file adds toy implementations of both without changing any other file."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import timedelta

import anyio
import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Batch, CloudEvents, DeadLetter, Delivery, Plain, Reliamq, Topic, outbox
from reliamq.asyncapi import document_of
from reliamq.spi import ConfigurationError, EffectBusy, InvalidMessage, Message, TooLarge, Undecodable
from reliamq.topics.transforms import Transform
from tests.core.topics.support import dead_letters_of
from tests.support.local_app import Cancelled, Order, app as app, broker as broker, working
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


class Pipes:
    """A serializer that joins the values of a model's fields with `|`."""

    content_type = "text/x-pipes"

    def __init__(self, model: type[BaseModel]) -> None:
        self._model = model

    def serialize(self, model: BaseModel) -> bytes:
        return "|".join(str(value) for value in model.model_dump().values()).encode()

    def deserialize(self, body: bytes) -> BaseModel:
        return self._model.model_validate(dict(zip(self._model.model_fields, body.decode().split("|"), strict=True)))


class Scramble(Transform):
    """A transform that stands in for encryption."""

    def wrap(self, message: Message) -> Message:
        return replace(message, body=bytes(byte ^ 90 for byte in message.body))

    async def unwrap(self, message: Message) -> Message:
        return self.wrap(message)


class ClaimCheck(Transform):
    """A transform that keeps large bodies in a store, which is unavailable for the first `outages` reads."""

    def __init__(self, outages: int = 0) -> None:
        self.bodies: dict[str, bytes] = {}
        self.outages = outages

    def wrap(self, message: Message) -> Message:
        if len(message.body) < 500:
            return message
        self.bodies[message.id] = message.body
        return replace(message, body=b"", headers={**message.headers, "claim": message.id})

    async def unwrap(self, message: Message) -> Message:
        if "claim" not in message.headers:
            return message
        if self.outages:
            self.outages -= 1
            raise EffectBusy(timedelta(milliseconds=20), "the store is unavailable")
        if message.headers["claim"] not in self.bodies:
            raise Undecodable("", message.id, "its body has expired")
        return replace(message, body=self.bodies[message.headers["claim"]])


@pytest.mark.full
async def test_codecs_work_through_outbox_relay_inbox_dead_letter_and_replay(app: Reliamq) -> None:
    orders = app.topic("orders", Order, key=lambda order: "same", max_message_bytes=1000)
    orders.codec.set_serializer(Pipes)
    orders.codec.add_transform(Scramble())
    orders.codec.add_transform(ClaimCheck(outages=2))
    large = Order(number=1, account="x" * 50_000)
    small = Order(number=2)
    rejected = Order(number=3, account="secret")
    calls: list[tuple[Order, int]] = []

    @app.handler(orders, group="billing", effects="transaction")
    async def bill(order: Order, session: AsyncSession, delivery: Delivery) -> None:
        assert orders.decode(delivery.message) == order
        calls.append((order, delivery.attempt))
        if len(calls) == 3:
            raise DeadLetter("not yet")

    stop = anyio.Event()
    async with working(app), anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_relay, stop)
        async with app.transaction() as session:
            outbox.add(session, orders, large)
            outbox.add(session, orders, small, id="duplicate")
            outbox.add(session, orders, rejected)

        (record,) = await dead_letters_of(app, 1)
        await orders.publish(small, id="duplicate")
        async with app.dead_letters() as dead_letters:
            await dead_letters.replay([record])
        await eventually(lambda: len(calls) == 4)
        stop.set()

    assert calls == [(large, 1), (small, 1), (rejected, 1), (rejected, 1)]
    assert record.message.content_type == "text/x-pipes"
    assert record.message.body == bytes(byte ^ 90 for byte in b"3|secret")


@pytest.mark.full
async def test_a_message_that_cannot_be_unwrapped_is_dead_lettered_unless_the_group_skips_its_type(
    app: Reliamq,
) -> None:
    orders = app.topic("orders", Order, Cancelled, key=lambda model: "same")
    store = ClaimCheck()
    orders.codec.add_transform(store)

    @app.handler(orders, group="billing", effects="repeatable")
    async def bill(order: Order) -> None: ...

    async with working(app):
        await orders.publish(Cancelled(number=1), headers={"claim": "expired"})
        await orders.publish(Order(number=2), headers={"claim": "expired"})
        (record,) = await dead_letters_of(app, 1)

    assert (record.message.type, record.attempts) == ("Order", 1)
    assert "its body has expired" in record.reason


@pytest.mark.full
@pytest.mark.usefixtures("virtual_time")
async def test_a_serializer_works_with_batches(app: Reliamq) -> None:
    orders = app.topic("orders", Order)
    orders.codec.set_serializer(Pipes)
    batches: list[list[int]] = []

    @app.handler(orders, group="billing", effects="repeatable", batch=Batch(size=2, within=timedelta(seconds=10)))
    async def bill(batch: list[Order]) -> None:
        batches.append(sorted(order.number for order in batch))

    async with working(app):
        await orders.publish(Order(number=1))
        await orders.publish(Order(number=2))
        await eventually(lambda: batches)

    assert batches == [[1, 2]]


@pytest.mark.full
async def test_a_worker_calls_the_decode_method_of_a_topic_subclass(app: Reliamq) -> None:
    class Doubling(Topic[Order]):
        def decode(self, message: Message) -> Order:
            return Order(number=2 * super().decode(message).number)

    orders = Doubling("orders", Order)
    app.include(orders)
    numbers: list[int] = []

    @app.handler(orders, group="billing", effects="repeatable")
    async def bill(order: Order) -> None:
        numbers.append(order.number)

    async with working(app):
        await orders.publish(Order(number=21))
        await eventually(lambda: numbers == [42])


def test_the_default_is_plain_json() -> None:
    message = Topic("orders", Order).message(Order(number=1))

    assert message.body == b'{"number":1,"account":"ada"}'
    assert (message.content_type, message.headers) == ("application/json", {})


def test_an_invalid_body_is_undecodable_and_never_treated_as_json() -> None:
    class Note(BaseModel):
        text: str

    topic = Topic("notes", Note, Order)
    topic.codec.set_serializer(Pipes)

    assert topic.decode(topic.message(Note(text=""))) == Note(text="")
    with pytest.raises(Undecodable, match="valid Order"):
        topic.decode(replace(topic.message(Order(number=1)), body="1|ada".encode("utf-16")))


def test_the_size_limit_applies_to_the_wrapped_message() -> None:
    class Pad(Scramble):
        def wrap(self, message: Message) -> Message:
            return replace(message, body=message.body.ljust(2000))

    orders = Topic("orders", Order, max_message_bytes=1000)
    orders.codec.add_transform(Pad())

    with pytest.raises(TooLarge):
        orders.message(Order(number=1))


def test_a_transform_cannot_change_the_identity_of_a_message() -> None:
    class Rename(Scramble):
        def wrap(self, message: Message) -> Message:
            return replace(message, id="other", type="Other", key=b"other", topic="other")

    orders = Topic("orders", Order, key=lambda order: order.account)
    orders.codec.add_transform(Rename())
    message = orders.message(Order(number=1), id="first")

    assert (message.id, message.type, message.key, message.topic) == ("first", "Order", b"ada", "orders")


def test_a_failing_transform_rejects_the_message() -> None:
    class Broken(Scramble):
        def wrap(self, message: Message) -> Message:
            raise ValueError("no key")

    orders = Topic("orders", Order)
    orders.codec.add_transform(Broken())

    with pytest.raises(InvalidMessage, match="Broken failed: no key"):
        orders.message(Order(number=1))


def test_input_files_stay_json_and_asyncapi_names_the_content_type(app: Reliamq) -> None:
    orders = app.topic("orders", Order)
    orders.codec.set_serializer(Pipes)
    document = document_of(app, title="shop")

    assert orders.parse(json.dumps({"number": 1}).encode()) == Order(number=1)
    assert document["channels"]["orders"]["messages"]["Order"]["contentType"] == "text/x-pipes"


@pytest.mark.parametrize("external", [CloudEvents(), Plain()])
def test_external_topics_are_refused(external: CloudEvents | Plain) -> None:
    with pytest.raises(ConfigurationError, match="'orders' is external"):
        Topic("orders", Order, external=external).codec.add_transform(Scramble())


def test_upcasts_are_refused_in_either_order() -> None:
    with_upcast = Topic("orders", Order)
    with_upcast.upcast(Order)(lambda body: body)
    with pytest.raises(ConfigurationError, match="upcasts cannot be combined"):
        with_upcast.codec.set_serializer(Pipes)

    with_codec = Topic("orders", Order)
    with_codec.codec.set_serializer(Pipes)
    with pytest.raises(ConfigurationError, match="upcasts cannot be combined"):
        with_codec.upcast(Order)(lambda body: body)
