"""C5 on each broker: no dead letter is lost to another message with its id, or to a replay that nothing handles."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest
from pydantic import BaseModel

from reliamq import DeadLetter, Delivery, Message, Reliamq, Settings, Unroutable
from reliamq.spi import DeadLetterRecord
from tests.core.dead_letters.many import scanned, store_dead_letters
from tests.support.broker_app import Broker, make_app, running_worker
from tests.support.brokers import ON, broker_params, only_on
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
networked_in_full = pytest.mark.parametrize("broker", ["embedded", *broker_params()], indirect=True)


class Placed(BaseModel):
    cents: int = 0


class Cancelled(BaseModel):
    cents: int = 0


@pytest.fixture(params=["embedded", *broker_params(*ON)])
def broker(request: pytest.FixtureRequest, tmp_path: Path) -> Broker:
    if request.param == "embedded":
        return Broker("embedded", f"embedded:///{tmp_path}/broker.db")
    return ON[request.param](request.getfixturevalue(request.param)).with_long_timeouts()


class Shop:
    """One version of an application. `handlers` has the models that each group handles."""

    def __init__(self, broker: Broker, folder: Path, topic: str, **handlers: Sequence[type[BaseModel]]) -> None:
        is_embedded = broker.name == "embedded"
        self.app = (
            Reliamq(Settings(broker=broker.url, database=f"sqlite:///{folder}/shop.db"))
            if is_embedded
            else make_app(broker, folder, partitions=1)
        )
        self.orders = self.app.topic(topic, Placed, Cancelled, key=lambda order: "key")
        self.is_failing = False
        self.handled: list[tuple[str, str, str]] = []
        for group, models in handlers.items():
            for model in models:
                self._add_handler(group, model)

    def _add_handler(self, group: str, model: type[BaseModel]) -> None:
        async def handle(order: BaseModel, delivery: Delivery) -> None:
            if self.is_failing:
                raise DeadLetter("declined")
            assert "reliamq-replay" not in delivery.message.headers
            self.handled.append((group, type(order).__name__, delivery.message.id))

        handle.__annotations__["order"] = model
        self.app.handler(self.orders, group=group, effects="repeatable")(handle)

    async def wait_for_dead_letters(self, last_id: str) -> Sequence[DeadLetterRecord]:
        async with self.app.dead_letters() as queue:
            await eventually(lambda: queue.show(last_id))
            return await queue.list(topic=self.orders.name)


def dead_letter(message: Message) -> DeadLetterRecord:
    return DeadLetterRecord(message, "billing", "shop.bill", "declined", "", 1, datetime.now(UTC), "1")


async def test_only_the_same_message_replaces_a_dead_letter(broker: Broker, tmp_path: Path, topic: str) -> None:
    shop = Shop(broker, tmp_path, topic, billing=[Placed])
    placed = shop.orders.message(Placed(), id="order-2")
    messages = [
        placed,
        replace(placed, type="Cancelled"),
        replace(placed, body=b'{"cents":5}'),
        replace(placed, headers={"tenant": "north"}),
    ]
    similar = replace(placed, id="order-2#1")
    outdated = [dead_letter(message) for message in messages]
    await shop.app.declare()
    await shop.app.create_tables()
    await store_dead_letters(shop.app, outdated)
    await store_dead_letters(shop.app, [dead_letter(message) for message in [*messages, similar]])

    async def count() -> int | None:
        (group,) = (await shop.app.status()).groups
        return None if "dead_letters" in group.estimates else group.dead_letters

    assert await eventually(count) == 5
    async with shop.app.dead_letters() as queue:
        assert await queue.drop(outdated) == 0
        records = await queue.show("order-2")
        assert [record.message for record in records] == messages

        assert await queue.drop([records[0], records[2]]) == 2
        assert await queue.show("order-2") == [records[1], records[3]]
        assert await queue.drop(records) == 2
    assert [record.message for record in await scanned(shop.app)] == [similar]


@pytest.mark.full
async def test_two_types_with_one_id_both_fail_and_are_both_replayed(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    shop = Shop(broker, tmp_path, topic, billing=[Placed, Cancelled])
    shop.is_failing = True
    expected = [("Placed", "order-2"), ("Cancelled", "order-2"), ("Placed", "last")]

    async with shop.app, shop.app.dead_letters() as queue:
        await shop.orders.publish(Placed(), id="order-2")
        await shop.orders.publish(Cancelled(), id="order-2")
        await shop.orders.publish(Placed(), id="last")
        async with running_worker(shop.app):
            await shop.wait_for_dead_letters("last")

        records = await queue.list(topic=topic)
        assert [(record.message.type, record.message.id) for record in records] == expected

        shop.is_failing = False
        assert await queue.replay(records) == 3
        async with running_worker(shop.app):
            await eventually(lambda: len(shop.handled) == 3)

        assert [effect[1:] for effect in shop.handled] == expected
        assert await queue.list(topic=topic) == []


@networked_in_full
@pytest.mark.parametrize("remaining", [[Cancelled], []], ids=["group remains", "group is retired"])
async def test_a_dead_letter_stays_until_it_is_replayed_to_the_new_group_of_its_handler(
    broker: Broker, tmp_path: Path, topic: str, remaining: list[type[BaseModel]]
) -> None:
    old = Shop(broker, tmp_path, topic, billing=[Placed])
    await old.app.declare()
    await store_dead_letters(old.app, [dead_letter(old.orders.message(Placed(), id="order-2"))])
    new = Shop(broker, tmp_path, topic, billing=remaining, invoicing=[Placed])

    async with new.app, new.app.dead_letters() as queue:
        records = await queue.show("order-2")
        with pytest.raises(Unroutable, match=r"'billing' has no handler.*--to-group.*0 replayed, 1 kept"):
            await queue.replay(records)
        with pytest.raises(Unroutable, match="'misspelled' has no handler"):
            await queue.replay(records, to_group="misspelled")
        assert await queue.show("order-2") == records

        assert await queue.replay(records, to_group="invoicing") == 1
        async with running_worker(new.app):
            assert await eventually(lambda: new.handled) == [("invoicing", "Placed", "order-2")]
        assert await queue.show("order-2") == []


@pytest.mark.full
async def test_a_worker_without_the_handler_returns_a_replay_to_the_dead_letter_queue(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    old = Shop(broker, tmp_path, topic, billing=[Placed])
    old.is_failing = True
    async with old.app, old.app.dead_letters() as queue:
        await old.orders.publish(Placed(), id="order-2")
        async with running_worker(old.app):
            records = await old.wait_for_dead_letters("order-2")
        await queue.replay(records)

    new = Shop(broker, tmp_path, topic, billing=[Cancelled])
    new.is_failing = True
    async with new.app:
        # Repairs, and non-blocking retries on Kafka, are addressed to one group too
        await new.app.publish(replace(new.orders.message(Placed(), id="skipped"), only_group="billing"))
        await new.orders.publish(Cancelled(), id="last")
        async with running_worker(new.app):
            records = await new.wait_for_dead_letters("last")

    assert [record.message.id for record in records] == ["order-2", "last"]
    assert "no handler for type 'Placed'" in records[0].reason


@only_on()
async def test_a_dead_letter_is_replayed_to_the_running_group_of_another_application(
    broker: Broker, tmp_path: Path, topic: str
) -> None:
    other = Shop(broker, tmp_path, topic, billing=[Placed])
    own = Shop(broker, tmp_path, topic, mail=[Placed])

    async with other.app, own.app, own.app.dead_letters() as queue, running_worker(other.app):
        await own.orders.publish(Placed())
        await eventually(lambda: other.handled)
        await store_dead_letters(own.app, [dead_letter(own.orders.message(Placed(), id="order-2"))])

        assert await queue.replay(await queue.show("order-2")) == 1
        await eventually(lambda: len(other.handled) == 2)
