"""One browser uses the dashboards of several services."""

from __future__ import annotations

from contextlib import aclosing

import pytest
from playwright.async_api import Browser, expect

from reliamq.settings import UiSettings
from reliamq.ui import Page
from tests.integrations.ui.conftest import PASSWORD, Shop, log_in
from tests.support.dashboards import serving
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.full("browser")]
FOLLOW_LINK = "href => Object.assign(document.createElement('a'), {href}).click()"


@pytest.mark.parametrize(
    ("host", "password"),
    [("127.0.0.1", "another password"), ("127.0.0.1", PASSWORD), ("localhost", PASSWORD)],
    ids=["another port", "another port with the same password", "another site"],
)
async def test_links_between_dashboards_keep_both_sessions(
    shop: Shop, browser: Browser, host: str, password: str
) -> None:
    async with (
        aclosing(Page(shop.app, UiSettings(password=PASSWORD))) as first_page,
        aclosing(Page(shop.app, UiSettings(password=password))) as second_page,
        serving(first_page) as first,
        serving(second_page) as second_address,
        await browser.new_context() as context,
    ):
        second = second_address.replace("127.0.0.1", host)
        context.set_default_timeout(TIMEOUT_SECONDS * 1000)
        tab = await context.new_page()
        await log_in(tab, f"{first}/", ("ada", PASSWORD))
        if (host, password) != ("127.0.0.1", PASSWORD):
            await log_in(tab, f"{second}/", ("ada", password))

        for url in (first, second, first):
            await tab.evaluate(FOLLOW_LINK, f"{url}/jobs")
            await tab.wait_for_url(f"{url}/jobs")
            await expect(tab.get_by_role("button", name="Log out")).to_be_visible()
