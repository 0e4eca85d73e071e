"""Both services together, with the fake provider and with every message delivered twice."""

from pathlib import Path

import inventory
import payments
import pytest
from checkout import checkout
from messages import OrderPlaced
from provider import Provider
from topics import orders

import shop
from reliamq.testing import Stage, fixture

pytestmark = pytest.mark.anyio
stage = fixture(shop.app, metadata=inventory.Base.metadata, deliver_twice=True)


@pytest.fixture
async def provider(stage: Stage, tmp_path: Path) -> Provider:
    """Add the payment service to the harness, with a provider whose ledger is empty, and stock one kettle."""
    provider = Provider(tmp_path / "provider.db")
    payment_service = await stage.add(payments.app, metadata=payments.Base.metadata)
    payment_service.replace(Provider, provider)

    async with shop.app.transaction() as session:
        session.add(inventory.Article(name="kettle", available=1))
    return provider


async def outcome(provider: Provider) -> tuple[str, int, int, int]:
    """Return the order's status, the kettles in stock, and the cents that were charged and refunded."""
    instance = await checkout.load(1)
    assert instance is not None
    async with shop.app.transaction() as session:
        kettle = await session.get_one(inventory.Article, "kettle")
        return instance.state.status, kettle.available, *provider.statement(1)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"card": "flaky"}, ("shipped", 0, 2900, 0)),
        ({"card": "flaky", "pay_within": 0.1}, ("cancelled: the payment is overdue", 1, 2900, 2900)),
        ({"card": "declined"}, ("cancelled: the card was declined", 1, 0, 0)),
        ({"article": "teapot"}, ("cancelled: the article is sold out", 1, 0, 0)),
    ],
)
async def test_an_order_is_shipped_or_undone(
    stage: Stage, provider: Provider, changes: dict[str, object], expected: tuple[str, int, int, int]
) -> None:
    order = OrderPlaced.model_validate({"order": 1, "article": "kettle", "cents": 2900, "card": "good"} | changes)

    await stage.publish(orders, order)
    await stage.advance()

    assert await outcome(provider) == expected
    assert stage.dead_letters == []
