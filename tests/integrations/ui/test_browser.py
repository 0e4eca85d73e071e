"""An operator's night, in a real Chromium."""

from __future__ import annotations

import re
import uuid
from dataclasses import replace
from pathlib import Path

import anyio
import pytest
from playwright.async_api import Browser, Page, expect

from tests.integrations.ui.conftest import Order, Shop, tab_of
from tests.integrations.ui.served import served, write_shop
from tests.support.broker_app import eventually
from tests.support.brokers import ON
from tests.support.docs import running

pytestmark = [pytest.mark.anyio, pytest.mark.server]
expect.set_options(timeout=60_000)
LONG_FORMS = {name: [pytest.mark.slow] for name in ON if name != "redis"}
EVERYWHERE = ["embedded", *(pytest.param(n, marks=[pytest.mark.xdist_group(n), *LONG_FORMS.get(n, [])]) for n in ON)]
NASTY = "<img src=x onerror=alert(1)>\"'</textarea></pre>\n{{7*7}}&amp;\u202eevil\u200f"
SHOWN = "<img src=x onerror=alert(1)>\"'</textarea></pre>\\n{{7*7}}&amp;\\u202eevil\\u200f"
NASTY_TOPIC = "<svg\u2215onload=alert(1)>\"'&lt;א"  # a topic's name can have no space, slash or control character


@pytest.fixture(params=EVERYWHERE)
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "embedded":
        return f"embedded:///{tmp_path}/broker.db"
    broker = ON[request.param](request.getfixturevalue(request.param))
    return f"{broker.url}?{broker.shares}=2{broker.query}"


def billed(folder: Path) -> list[int]:
    lines = (folder / "billed").read_text().splitlines() if (folder / "billed").exists() else []
    return [int(line.split()[0]) for line in lines]


async def press(tab: Page, name: str) -> None:
    await tab.get_by_role("button", name=name, exact=True).click()


@pytest.mark.timeout(300)
async def test_an_operator_finds_why_500_died_and_replays_them_and_another_drops_three(
    url: str, browser: Browser, tmp_path: Path
) -> None:
    shop = Shop(tmp_path, topic := f"test-{uuid.uuid4()}", url)
    write_shop(tmp_path, topic, url)
    async with shop.app, anyio.create_task_group() as tasks:
        for number, note in enumerate(["fr"] * 500 + ["test"] * 4 + ["de"]):
            tasks.start_soon(shop.orders.publish, Order(number=number, account=f"account-{number % 50}", note=note))
    with running(tmp_path, "run", "shop:app") as log:
        await eventually(lambda: log.read_text().count("next: dead letter") == 504 and billed(tmp_path) == [504])

    with served(tmp_path) as page:
        async with tab_of(browser, page.login) as tab:
            await tab.goto(page.url)
            await tab.get_by_role("link", name="Log in").click()
            await tab.get_by_role("link", name="504").click()
            await expect(tab.get_by_role("row", name=re.compile("KeyError.*shop.bill.*500"))).to_be_visible()
            await tab.get_by_role("link", name="KeyError").click()
            await tab.locator("tbody a").first.click()
            await expect(tab.locator("main")).to_contain_text("VAT[order.note or 'de']")
            await expect(tab.locator(".tree").first).to_contain_text("note: fr")
            await tab.go_back()

            (tmp_path / "shop.py").write_text((tmp_path / "shop.py").read_text().replace("19}", '19, "fr": 20}'))
            with running(tmp_path, "run", "shop:app"):
                await press(tab, "Replay all 500…")
                await expect(tab.get_by_role("heading")).to_have_text("Replay 500 dead letters?")
                await press(tab, "Replay 500")
                await expect(tab.get_by_role("status")).to_have_text("done 500 of 500")
                await eventually(lambda: len(billed(tmp_path)) == 501)
                await tab.get_by_role("link", name="Overview").first.click()
                await expect(tab.locator("[data-label='Dead letters']")).to_have_text("4")

        async with tab_of(browser, ("bo", page.login[1])) as tab:
            await tab.goto(f"{page.url}login")
            await tab.get_by_role("link", name="Dead letters").click()
            await tab.get_by_role("link", name="DeadLetter").click()
            await expect(tab.locator("#count")).to_have_text("4")
            for index in range(3):
                await tab.locator("tbody input").nth(index).check()
            kept = await tab.locator("tbody a").nth(3).inner_text()
            await press(tab, "Drop selected…")
            await press(tab, "Drop 3")
            await expect(tab.get_by_role("status")).to_have_text("done 3 of 3")
            await tab.get_by_role("link", name="Overview").first.click()  # the end of a job makes it ask at once
            await expect(tab.locator("[data-label=Lag]")).to_have_text(re.compile("^(≈ )?0$"))  # some estimate

    assert await shop.dead() == [kept]
    assert sorted(billed(tmp_path)) == [*range(500), 504]
    of_one_account = [number for number in billed(tmp_path) if number % 50 == 7]
    assert of_one_account == sorted(of_one_account)
    assert re.findall(r'"(\w+)" has started job \w+: (\w+)', page.log.read_text()) == [
        ("ada", "replay"),
        ("bo", "drop"),
    ]
    async with shop.app.dead_letters() as desk:
        await desk.drop(await desk.show(kept))


async def test_whatever_a_message_holds_shows_as_text_on_every_page_and_in_the_log(
    browser: Browser, tmp_path: Path
) -> None:
    shop = Shop(tmp_path, NASTY_TOPIC)
    write_shop(tmp_path, NASTY_TOPIC.replace('"', '\\"'), str(shop.app.settings.broker))
    message = shop.orders.message(Order(number=1, account=NASTY, note=NASTY), headers={NASTY: NASTY})
    message = replace(message, id=NASTY, type=NASTY, source=NASTY)
    await shop.bury([shop.letter(1, NASTY, message=message, handler=NASTY)])

    async def shows(text: str, times: int) -> None:
        shown = await tab.locator("main").inner_text()
        assert shown.count(text) >= times, shown
        assert not {"\u202e", "\u200f"} & set(await tab.content())
        assert await tab.locator("main img, main textarea, main script, [onload], [onerror]").count() == 0

    with served(tmp_path) as page:
        async with tab_of(browser, ("<b>ada\u202e", page.login[1])) as tab:
            await tab.goto(f"{page.url}login")
            await expect(tab.locator(".user")).to_have_text("<b>ada\\u202e")
            await shows(NASTY_TOPIC, 1)
            await tab.locator("[data-label='Dead letters'] a").click()
            await shows(SHOWN, 1)
            await tab.locator("tbody a").click()
            await shows(SHOWN, 4)
            await tab.get_by_role("searchbox").fill("<img src=x onerror=alert(1)>\"'")
            await tab.keyboard.press("Enter")
            await expect(tab.get_by_text("Containing")).to_be_visible()
            await tab.locator("tbody a").click()
            await shows(SHOWN, 8)  # id, type, key, handler, source, two fields, and a header's name and value
            await press(tab, "Drop…")
            await shows(SHOWN, 2)
            await press(tab, "Drop 1")
            await expect(tab.get_by_role("status")).to_have_text("done 1 of 1")

    assert await shop.dead() == []
    assert '"\\u003cb\\u003eada\\u202e" has started job' in page.log.read_text()


async def test_the_page_is_read_and_used_on_a_phone_without_a_script_and_with_the_keyboard(
    browser: Browser, shop: Shop, tmp_path: Path
) -> None:
    write_shop(tmp_path, "orders", str(shop.app.settings.broker))
    await shop.bury([shop.letter(number) for number in range(60)])
    phone = {"viewport": {"width": 360, "height": 700}, "color_scheme": "dark"}

    async def go_to(name: str) -> None:
        for _ in range(20):
            await tab.keyboard.press("Tab")
            if await tab.locator(":focus").count() and name in await tab.locator(":focus").inner_text():
                async with tab.expect_navigation():
                    await tab.keyboard.press("Enter")
                return
        pytest.fail(f"the keyboard does not reach {name}")

    with served(tmp_path) as page:
        async with tab_of(browser, page.login, java_script_enabled=False, **phone) as tab:
            await tab.goto(f"{page.url}login")
            for name in ("Pause", "Resume", "Dead letters", "KeyError", "order-59", "Drop", "Drop 1"):
                assert await tab.evaluate("document.documentElement.scrollWidth") <= 360
                await go_to(name)
            await expect(tab.get_by_role("status")).to_have_text("done 1 of 1")

    assert len(await shop.dead()) == 59


async def test_a_form_on_another_site_changes_nothing_although_the_browser_is_signed_in(
    browser: Browser, shop: Shop, tmp_path: Path
) -> None:
    write_shop(tmp_path, "orders", str(shop.app.settings.broker))
    with served(tmp_path) as page:
        async with tab_of(browser, page.login) as tab:
            await tab.goto(f"{page.url}login")
            form = f'<form method=post action="{page.url}pause?group=billing"><button>Win</button></form>'
            await tab.route("http://127.0.0.1:9999/", lambda route: route.fulfill(body=form, content_type="text/html"))
            await tab.goto("http://127.0.0.1:9999/")
            await press(tab, "Win")
            await expect(tab.get_by_role("alert")).to_contain_text("came from another site")

    assert await shop.app.paused() == {}
