"""A list of tenants that can strand or misdirect messages is reported."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest

from reliamq import Tenant, outbox
from tests.support.tenants import Order
from tests.support.waiting import eventually

from .test_tenants import Hotel, in_file, in_schemas

pytestmark = pytest.mark.anyio


@pytest.mark.full
async def test_a_removed_tenant_with_unsent_messages_is_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.tenancy.directory.REFRESH_INTERVAL_SECONDS", 0.1)
    hotel = Hotel(None, await in_file(tmp_path, "acme"), await in_file(tmp_path, "empty"))

    async with hotel.app, hotel.serving():
        async with hotel.app.transaction(tenant="acme") as session:
            outbox.add(session, hotel.receipts, Order(number=1))
            outbox.add(session, hotel.receipts, Order(number=2), delay=timedelta(days=1))
        await eventually(lambda: hotel.mailed)

        hotel.tenants.clear()
        await eventually(lambda: "unsent messages (1)" in caplog.text)

    assert caplog.text.count("unsent messages") == 1


@pytest.mark.full
async def test_a_tenant_in_the_default_schema_is_reported_if_it_shares_the_database(
    postgresql_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with Hotel(postgresql_url, Tenant("main")).app:
        assert "default schema" not in caplog.text

    async with Hotel(postgresql_url, Tenant("main"), *await in_schemas(postgresql_url, ["acme"])).app:
        assert "tenant 'main' uses the default schema" in caplog.text
