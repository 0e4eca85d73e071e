"""On each broker, a service that starts after its publisher is named until it is listed, and then raises no alarm."""

import pytest

from reliamq.history.reconciliation.continuous import rounds
from tests.core.history.reconciling import Service, next_status, shop_in

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.usefixtures("_unhurried_history")]


async def test_a_service_that_starts_later_is_named_and_then_verified(broker, tmp_path, monkeypatch):
    monkeypatch.setattr(rounds, "DELAY_SECONDS", 0.0)
    settings = {"broker": broker.url_with(partitions=1), "durability": "development", "profile": "production"}
    shop = shop_in(tmp_path, **settings).handle("mail", effects="repeatable")
    billing = Service(tmp_path, "billing", **settings).handle("billing")

    async with shop.app:
        await shop.send(["before"])
        await next_status(shop)
        await billing.start()
        await shop.send(["after"])
        await shop.work()
        await billing.work()

    for result in (await shop.app.reconcile(), await shop.app.status()):
        assert [entry.group for entry in result.unchecked] == ["billing"]

    status = await next_status(shop_in(tmp_path, "billing", **settings).handle("mail", effects="repeatable"))
    assert (status.missing, status.unknown, status.unchecked) == (0, 0, ())
