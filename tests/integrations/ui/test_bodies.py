"""How the dashboard displays message bodies."""

from __future__ import annotations

from dataclasses import replace

import httpx
import pytest

from tests.integrations.ui.conftest import Shop

pytestmark = pytest.mark.anyio


@pytest.mark.full
async def test_numbers_are_displayed_with_all_their_digits(shop: Shop, dashboard: httpx.AsyncClient) -> None:
    letter = shop.dead_letter(1)
    body = b'{"amount": 92233720368547758.07, "price": 19.90}'
    await shop.add_dead_letters([replace(letter, message=replace(letter.message, body=body))])

    for accept in ("text/html", "application/json"):
        response = await dashboard.get("/message?id=order-1", headers={"accept": accept})

        assert "92233720368547758.07" in response.text
        assert "19.90" in response.text
