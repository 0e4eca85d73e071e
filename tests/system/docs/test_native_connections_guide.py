"""The program in the guide to native connections runs."""

from __future__ import annotations

import sys
from types import ModuleType

import psycopg
import pytest
from sqlalchemy import Column, Integer, MetaData, Table, Text

from reliamq.testing import run
from tests.support.docs import titled

pytestmark = pytest.mark.anyio


@pytest.mark.full
async def test_the_shop_bills_an_order(postgresql_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = ModuleType("native_shop")
    monkeypatch.setitem(sys.modules, shop.__name__, shop)
    exec(titled("guides/connections.md", "native_shop.py"), vars(shop))  # noqa: S102  # our own manual

    metadata = MetaData()
    Table("purchase", metadata, Column("id", Text))
    Table("invoice", metadata, Column("id", Text), Column("amount", Integer))

    async with run(shop.app, metadata=metadata, database=postgresql_url) as stage:
        await shop.place(shop.Order(id="a", amount=5))
        await stage.settled()

        assert stage.published(shop.invoices) == [shop.Invoice(order_id="a")]
        with psycopg.connect(shop.app.settings.database) as connection:
            assert connection.execute("SELECT * FROM invoice").fetchall() == [("a", 5)]
