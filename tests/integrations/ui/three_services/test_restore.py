"""An engineer repairs a restored database with only a browser. The test's folder gets a picture of each step."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from playwright.async_api import Browser, Page, expect

from tests.integrations.ui.conftest import tab_of
from tests.integrations.ui.three_services.system import BACKED_UP, GROUPS, LOST, System, run_system
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full("browser"), pytest.mark.timeout(900)]
expect.set_options(timeout=60_000)

ROUNDS = 2 * TIMEOUT_SECONDS * 1000
"""The timeout for a result of continuous reconciliation, in milliseconds."""
MISSING = f"{len(LOST)} missing"


@pytest.fixture
def system(tmp_path: Path) -> Iterator[System]:
    with run_system(tmp_path) as started:
        started.lose_orders_in_billing()
        yield started


@dataclass
class Engineer:
    """Has one tab, and the passwords of one role."""

    tab: Page
    system: System
    role: str
    pictures: Path

    async def open(self, service: str) -> None:
        await self.tab.goto(self.system.services[service].url)
        await self._log_in_if_asked()

    async def follow(self, name: str, within: str = "body") -> None:
        async with self.tab.expect_navigation(timeout=ROUNDS):
            await self.tab.locator(within).get_by_role("link", name=name, exact=True).click(timeout=ROUNDS)
        await self._log_in_if_asked()

    async def _log_in_if_asked(self) -> None:
        for service in self.system.services.values():
            if self.tab.url.startswith(f"{service.url}login"):
                await self.tab.get_by_label("Name").fill(self.role)
                await self.tab.get_by_label("Password").fill(service.password_of(self.role))
                async with self.tab.expect_navigation():
                    await self.tab.get_by_role("button", name="Log in").click()

    async def sees(self, selector: str, text: str | re.Pattern[str], step: str) -> None:
        try:
            await expect(self.tab.locator(selector)).to_contain_text(text, timeout=ROUNDS)
        finally:
            number = len(list(self.pictures.glob("*.png")))
            await self.tab.screenshot(path=self.pictures / f"{number:02}-{self.role}-{step}.png", full_page=True)

    async def find_the_affected_group(self, start: str) -> None:
        await self.open(start)
        await self.sees("#situation", f"shop ({MISSING})" if start == "billing" else "billing", f"overview-of-{start}")

        await self.follow("System", within="nav")
        await self.sees(".loss", re.compile(f"billing.*{MISSING}", re.S), f"system-of-{start}")

        await self.follow(f"shop ({MISSING})", within=".loss")
        assert self.tab.url.startswith(f"{self.system.services['shop'].url}reconciliation")
        await self.sees("main", f"Service billing, group charging {MISSING}", f"list-from-{start}")


async def test_a_restore_of_the_middle_service_is_found_from_every_dashboard_and_repaired(
    system: System, browser: Browser, tmp_path: Path
) -> None:
    shop = system.services["shop"]
    for start in ("billing", "shop", "ledger"):
        async with tab_of(browser) as tab:
            reader = Engineer(tab, system, "reader", tmp_path)
            await reader.find_the_affected_group(start)

            await reader.follow("Preview the repair")
            await reader.sees("h1", f"Repair {len(LOST)} messages?", "preview")
            await expect(tab.get_by_role("button", name="Repair")).to_have_count(0)

    async with tab_of(browser) as tab, tab_of(browser) as readers_tab:
        operator = Engineer(tab, system, "operator", tmp_path)
        await operator.find_the_affected_group("ledger")
        await operator.follow(f"order-{LOST[0]}")
        await operator.sees(".timeline", "Missing · charging in billing", "history")
        await tab.go_back()
        await operator.follow("Preview the repair")
        await tab.get_by_label("These steps are done").check()
        await operator.sees("main table", "charging", "preview")

        reader = Engineer(readers_tab, system, "reader", tmp_path)
        await reader.open("shop")
        form = await tab.locator("form[action=repair]").evaluate("form => Object.fromEntries(new FormData(form))")
        refusal = await readers_tab.request.post(f"{shop.url}repair", form=form, headers={"origin": shop.url[:-1]})
        assert refusal.status == 403
        assert "logged in as a reader" in await refusal.text()
        assert system.effects("charging") == list(BACKED_UP)

        await reader.open("billing")
        await expect(readers_tab.locator(".loss")).to_be_visible()

        await tab.get_by_role("button", name=f"Repair {len(LOST)} messages").click()
        await operator.sees("#verdict", re.compile("^Verified$"), "verified")
        assert system.effects("charging") == system.orders

        await operator.follow("Check the other services")
        for engineer in (operator, reader):
            await engineer.sees("main", "Nothing that shop sent is missing any more", "repaired")
            await expect(engineer.tab.locator(".loss")).to_have_count(0)

        await operator.sees("main", "No problem was found in 3 services", "healthy")

    # The ledger gets the repaired orders' follow-ups a second time
    await eventually(system.is_drained, describe=system.logs)
    assert {group: system.effects(group) for group in GROUPS} == dict.fromkeys(GROUPS, system.orders)
    assert "Traceback" not in system.logs()
