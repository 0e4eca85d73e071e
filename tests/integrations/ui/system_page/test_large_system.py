"""The system page with 20 services and 200 topics, in a real Chromium."""

from __future__ import annotations

from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from tests.integrations.ui.conftest import PASSWORD, log_in, tab_of
from tests.integrations.ui.system_page.services import EVENTS, large_system, open_system, readable

pytestmark = [pytest.mark.anyio, pytest.mark.full("browser")]

SETTLE_SECONDS = 300
"""One event loop does the work of all 20 services, which takes up to 45 s of CPU time for each call of `settle`."""

OVERLAPS = """() => {
  const boxes = [...document.querySelectorAll("#flow .body")].map((box) => box.getBoundingClientRect());
  const overlap = (a, b) => a !== b && a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
  const overflows = (text) =>
    text.getBoundingClientRect().right > text.closest("g").querySelector(".body").getBoundingClientRect().right;
  return boxes.filter((a) => boxes.some((b) => overlap(a, b))).length
    + [...document.querySelectorAll("#flow text")].filter(overflows).length;
}"""


@pytest.mark.timeout(1200)
async def test_the_page_stays_readable(browser: Browser, tmp_path: Path) -> None:
    async with open_system(tmp_path, large_system()) as system, tab_of(browser) as tab:
        await system.add("billing", ["billing.changed"] * 7, note="declined")
        for name in ("catalog", "billing", "invoicing"):
            await system.add(name, [f"{name}.{event}" for event in EVENTS])
            await system.settle(name, SETTLE_SECONDS)

        view = await system.view(
            "storefront", lambda view: len(readable(view)) == 20 and "7 dead" in str(view["problems"])
        )
        assert len({flow["topic"] for flow in view["groups"]}) == 200

        await log_in(tab, f"{system.urls['storefront']}/", ("ada", PASSWORD))
        await tab.get_by_role("navigation").get_by_role("link", name="System").click()
        await expect(tab.locator("#flow .body")).to_have_count(20)
        await expect(tab.get_by_label("Problems")).to_contain_text("7 dead letters")
        await tab.screenshot(path=tmp_path / "system.png", full_page=True)
        assert await tab.evaluate(OVERLAPS) == 0
        assert (await tab.locator("#flow").bounding_box())["height"] < tab.viewport_size["height"]

        await tab.locator("#flow a[href='system?service=billing']").click()
        await expect(tab.get_by_role("heading", level=1)).to_contain_text("billing")
        await expect(tab.get_by_role("cell", name="billing.changed")).to_be_visible()
        await tab.screenshot(path=tmp_path / "service.png", full_page=True)
        assert await tab.evaluate(OVERLAPS) == 0

        await tab.set_viewport_size({"width": 390, "height": 800})
        assert await tab.evaluate("document.documentElement.scrollWidth") == 390
