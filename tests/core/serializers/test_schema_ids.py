"""Schema ids are looked up before the first message. Nothing is registered as a side effect."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from reliamq import Reliamq, outbox, sync
from reliamq.serializers import Avro, JsonSchema, subjects_of
from reliamq.spi import ConfigurationError, StoreUnavailable
from tests.core.serializers.support import ORDER, Order, StoppableRegistry, new_app

pytestmark = pytest.mark.anyio


@pytest.fixture
def closing_sync() -> Iterator[None]:
    yield
    sync.close()


async def bill(order: Order) -> None: ...


@pytest.mark.parametrize("serializer", [Avro(ORDER), JsonSchema()])
async def test_a_publisher_does_not_start_until_its_schema_is_registered(
    app: Reliamq, registry: StoppableRegistry, serializer: Any
) -> None:
    orders = app.topic("orders", Order, serializer=serializer)
    registry.registers_on_lookup = False

    with pytest.raises(ConfigurationError, match="'orders-value'; run 'reliamq schemas register APP --topic orders'"):
        async with app:
            pass

    await registry.register(*subjects_of(orders)[0])
    async with app, app.transaction() as session:
        registry.is_down = True
        outbox.add(session, orders, Order(number=1))

    assert registry.refusals == 0


async def test_a_consumer_starts_with_an_unregistered_schema(app: Reliamq, registry: StoppableRegistry) -> None:
    orders = app.topic("orders", Order, serializer=Avro(ORDER))
    app.handler(orders, group="billing", effects="repeatable")(bill)
    registry.registers_on_lookup = False

    async with app:
        with pytest.raises(ConfigurationError, match="reliamq schemas register"):
            await orders.publish(Order(number=1))


async def test_only_avro_consumers_need_a_registry(tmp_path: Path) -> None:
    app = new_app(tmp_path, None)
    documents = app.topic("documents", Order, serializer=JsonSchema())
    app.handler(documents, group="billing", effects="repeatable")(bill)

    async with app:
        with pytest.raises(ConfigurationError, match="no schema registry is configured"):
            await documents.publish(Order(number=1))

    app.handler(app.topic("orders", Order, serializer=Avro(ORDER)), group="billing", effects="repeatable")(bill)
    with pytest.raises(ConfigurationError, match="no schema registry is configured"):
        async with app:
            pass


async def test_an_application_does_not_open_while_the_registry_is_down(
    app: Reliamq, registry: StoppableRegistry
) -> None:
    app.topic("orders", Order, serializer=Avro(ORDER))
    registry.is_down = True

    with pytest.raises(StoreUnavailable, match="it is stopped"):
        async with app:
            pass


def test_a_closed_application_names_the_call_that_looks_the_ids_up(app: Reliamq) -> None:
    orders = app.topic("orders", Order, serializer=Avro(ORDER))

    with pytest.raises(ConfigurationError, match=r"reliamq\.sync\.load_schemas\(app\)"):
        orders.message(Order(number=1))

    sync.load_schemas(app)
    assert orders.message(Order(number=1)).body == b"\0\0\0\0\x01\x02\x06ada"


@pytest.mark.usefixtures("closing_sync")
def test_a_synchronous_transaction_looks_the_ids_up_once(app: Reliamq, registry: StoppableRegistry) -> None:
    orders = app.topic("orders", Order, serializer=Avro(ORDER))

    for number in (1, 2):
        with sync.transaction(app) as session:
            registry.is_down = True
            outbox.add(session, orders, Order(number=number))

    assert registry.refusals == 0
