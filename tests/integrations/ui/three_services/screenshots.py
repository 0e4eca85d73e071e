"""Takes pictures of the system page after a restore. `docs/pictures/system.png` is one of them.

Run `python -m tests.integrations.ui.three_services.screenshots FOLDER`. It takes about three minutes.
"""

from __future__ import annotations

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio
from playwright.async_api import async_playwright

from tests.integrations.ui.conftest import CHROMIUM_OPTIONS, log_in, tab_of
from tests.integrations.ui.screenshots import SIZES
from tests.integrations.ui.three_services.system import LOST, Service, run_system
from tests.support.installing import system_program

STOPPED_SECONDS = 120
"""The processes from before the restore are listed for up to this long."""


async def photograph(service: Service, pictures: Path) -> None:
    async with async_playwright() as driver:
        program = system_program("chromium", "chromium")
        browser = await driver.chromium.launch(executable_path=program, args=CHROMIUM_OPTIONS)
        async with tab_of(browser, viewport=SIZES["wide"]) as tab:
            await log_in(tab, service.url, ("ada", service.password_of("operator")))
            await tab.goto(f"{service.url}system")
            await anyio.sleep(STOPPED_SECONDS)
            await tab.locator(".loss", has_text=f"{len(LOST)} missing").wait_for()

            page = await tab.locator("body").bounding_box()
            page["height"] = (await tab.get_by_role("heading", name="Topics and groups").bounding_box())["y"]
            await tab.screenshot(path=pictures / "system.png", full_page=True, clip=page)

            await tab.set_viewport_size(SIZES["narrow"])
            await tab.screenshot(path=pictures / "system-narrow.png", full_page=True)
        await browser.close()


def main(pictures: Path) -> None:
    with TemporaryDirectory() as folder, run_system(Path(folder)) as system:
        system.lose_orders_in_billing()
        anyio.run(photograph, system.services["billing"], pictures)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
