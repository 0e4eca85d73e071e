"""Operator workflows in a real Chromium."""

from __future__ import annotations

import json
import re
import shutil
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import anyio
import pytest
from playwright.async_api import Browser, Page, expect

from reliamq import outbox
from tests import ROOT
from tests.core.dead_letters.conftest import own_cluster
from tests.integrations.ui.conftest import Order, Shop, log_in, tab_of
from tests.integrations.ui.retrying import failing_app, wait_for_failures
from tests.integrations.ui.served import served, write_shop
from tests.support.broker_app import running_worker
from tests.support.brokers import ON, broker_params
from tests.support.docs import python, running
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.kafka import KafkaCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full("browser")]
expect.set_options(timeout=60_000)
BROKERS = ["embedded", *broker_params("redis", others=pytest.mark.soak)]
MARKUP = "<img src=x onerror=alert(1)>\"'</textarea></pre>\n{{7*7}}&amp;\u202eevil\u200f"
SHOWN = "<img src=x onerror=alert(1)>\"'</textarea></pre>\\n{{7*7}}&amp;\\u202eevil\\u200f"
MARKUP_TOPIC = "<svg\u2215onload=alert(1)>\"'&lt;א"  # a topic's name can have no space, slash or control character


@pytest.fixture(params=BROKERS)
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """A broker on which the count of dead letters is exact.

    Kafka and RabbitMQ keep those of all topics together, and only estimate the count if other tests have left many.
    """
    with ExitStack() as stack:
        match request.param:
            case "embedded":
                yield f"embedded:///{tmp_path}/broker.db"
            case "kafka":
                yield f"{own_cluster(KafkaCluster, tmp_path / 'kafka', stack)}?partitions=2"
            case "rabbitmq":
                cluster = request.getfixturevalue("rabbitmq")
                yield f"{cluster.url}?partitions=2&management_url={cluster.management_url}"
            case name:
                broker = ON[name](request.getfixturevalue(name))
                # With a short timeout, a stalled worker would lose its partitions and handle messages twice
                yield broker.with_long_timeouts().url_with(partitions=2)


def billed(folder: Path) -> list[int]:
    lines = (folder / "billed").read_text().splitlines() if (folder / "billed").exists() else []
    return [int(line.split()[0]) for line in lines]


async def press(tab: Page, name: str) -> None:
    await tab.get_by_role("button", name=name, exact=True).click()


async def wait_for_scan(tab: Page) -> None:
    """Wait until the page has all dead letters. After a slow scan, it shows a partial result and refreshes itself."""
    await expect(tab.locator("main")).not_to_contain_text("Still scanning")
    await tab.wait_for_load_state()


@pytest.mark.timeout(900)
async def test_operators_diagnose_replay_and_drop_dead_letters(url: str, browser: Browser, tmp_path: Path) -> None:
    shop = Shop(tmp_path, topic := f"test-{uuid.uuid4()}", url)
    write_shop(tmp_path, topic, url)
    async with shop.app, anyio.create_task_group() as tasks:
        for number, note in enumerate(["fr"] * 500 + ["test"] * 4 + ["de"]):
            tasks.start_soon(shop.orders.publish, Order(number=number, account=f"account-{number % 50}", note=note))
    with running(tmp_path, "run", "shop:app") as log:
        await eventually(lambda: log.read_text().count("next: dead letter") == 504 and billed(tmp_path) == [504])

    with served(tmp_path) as page:
        async with tab_of(browser) as tab:
            await log_in(tab, page.url, page.login)
            count = tab.locator("[data-label='Dead letters']").get_by_role("link", name="504")
            await count.click(timeout=120_000)  # Kafka's count takes several polls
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
                await expect(tab.locator("[data-label='Dead letters']")).to_have_text(re.compile("^\\s*(≈ )?4\\s*$"))

        async with tab_of(browser) as tab:
            await log_in(tab, page.url, ("bo", page.login[1]))
            await tab.get_by_role("link", name="Dead letters").click()
            await tab.get_by_role("link", name="DeadLetter").click()
            await expect(tab.locator("#count")).to_have_text("4")
            for index in range(3):
                await tab.locator("tbody input").nth(index).check()
            kept = await tab.locator("tbody a").nth(3).inner_text()
            await press(tab, "Drop selected…")
            await press(tab, "Drop 3")
            await expect(tab.get_by_role("status")).to_have_text("done 3 of 3")
            await tab.get_by_role("link", name="Overview").first.click()  # the end of a job triggers a new poll
            await expect(tab.locator("[data-label=Lag]")).to_have_text(re.compile("^(≈ )?0$"))  # it may be estimated

    assert await shop.dead_letter_ids() == [kept]
    assert sorted(billed(tmp_path)) == [*range(500), 504]
    of_one_account = [number for number in billed(tmp_path) if number % 50 == 7]
    assert of_one_account == sorted(of_one_account)
    assert re.findall(r'"(\w+)" has started job \w+: (\w+)', page.log.read_text()) == [
        ("ada", "replay"),
        ("bo", "drop"),
    ]
    async with shop.app.dead_letters() as queue:
        await queue.drop(await queue.show(kept))


async def test_message_fields_are_escaped_on_every_page_and_in_the_log(browser: Browser, tmp_path: Path) -> None:
    shop = Shop(tmp_path, MARKUP_TOPIC)
    write_shop(tmp_path, MARKUP_TOPIC.replace('"', '\\"'), str(shop.app.settings.broker))
    message = shop.orders.message(Order(number=1, account=MARKUP, note=MARKUP), headers={MARKUP: MARKUP})
    message = replace(message, id=MARKUP, type=MARKUP, source=MARKUP)
    await shop.add_dead_letters([shop.dead_letter(1, MARKUP, message=message, handler=MARKUP)])

    async def shows(text: str, times: int) -> None:
        await wait_for_scan(tab)
        shown = await tab.locator("main").inner_text()
        assert shown.count(text) >= times, shown
        assert not {"\u202e", "\u200f"} & set(await tab.content())
        assert await tab.locator("main img, main textarea, main script, [onload], [onerror]").count() == 0

    with served(tmp_path) as page:
        async with tab_of(browser) as tab:
            await log_in(tab, page.url, ("<b>ada\u202e", page.login[1]))
            await expect(tab.locator(".user")).to_have_text("<b>ada\\u202e")
            await shows(MARKUP_TOPIC, 1)
            await tab.locator("[data-label='Dead letters'] a").click()
            await shows(SHOWN, 1)
            await tab.locator("tbody a").click()
            await shows(SHOWN, 4)
            await tab.get_by_role("searchbox", name="Filter").fill("<img src=x onerror=alert(1)>\"'")
            await tab.keyboard.press("Enter")
            await expect(tab.get_by_text("Containing")).to_be_visible()
            await tab.locator("tbody a").click()
            await shows(SHOWN, 8)  # id, type, key, handler, source, two fields, and a header's name and value
            await press(tab, "Drop…")
            await shows(SHOWN, 2)
            await press(tab, "Drop 1")
            await expect(tab.get_by_role("status")).to_have_text("done 1 of 1")

    assert await shop.dead_letter_ids() == []
    assert '"\\u003cb\\u003eada\\u202e" has started job' in page.log.read_text()


async def test_ids_keys_errors_and_correlation_ids_show_as_text_in_the_history(
    browser: Browser, shop: Shop, tmp_path: Path
) -> None:
    write_shop(tmp_path, "orders", str(shop.app.settings.broker))
    markup = MARKUP.partition("\n")[0]  # an id must be printable
    order = Order(number=1, account=MARKUP)
    await shop.add_dead_letters(
        [shop.dead_letter(1, MARKUP, message=shop.orders.message(order, id=f"1{markup}", correlation_id=markup))]
    )
    async with shop.app, shop.app.transaction() as session:
        outbox.add(session, shop.orders, order, id=f"2{markup}", correlation_id=markup, delay=timedelta(days=1))

    async def shows(*texts: str) -> None:
        for text in texts:
            await expect(tab.locator("main")).to_contain_text(text)
        assert not {"\u202e", "\u200f"} & set(await tab.content())
        assert await tab.locator("main img, textarea, main script, [onload], [onerror]").count() == 0

    with served(tmp_path) as page:
        async with tab_of(browser) as tab:
            await tab.goto(f"{page.url}delayed")
            await shows(f"2{markup}", SHOWN)
            await tab.locator("tbody a").click()
            await shows("Timeline", f"Correlation id{markup}", SHOWN)
            await tab.get_by_role("link", name=markup, exact=True).click()
            await shows(f"History of {markup}", f"1{markup}", f"2{markup}", SHOWN)
            await expect(tab.get_by_role("searchbox")).to_have_value(markup)
            await expect(tab.locator(".states").first).to_contain_text("<img src=x")
            await tab.locator(".about a").first.click()
            await expect(tab.locator(".timeline")).to_contain_text("<img src=x")
            await shows(f"1{markup}")


@pytest.mark.parametrize("width", [1280, 360])
async def test_a_new_dashboard_has_charts_and_leads_from_the_retry_count_to_the_error(
    browser: Browser, tmp_path: Path, width: int
) -> None:
    markup = MARKUP.partition("\n")[0]
    service = f"</title>{markup}"
    app = failing_app(tmp_path, error=MARKUP)
    async with app, running_worker(app):
        await app.topics["orders"].publish(Order(number=1), id=markup)
        await wait_for_failures(app, 1)

    write_shop(tmp_path, "orders", str(app.settings.broker))
    settings = tmp_path / "reliamq.toml"
    settings.write_text(f"{settings.read_text()}source = {json.dumps(service)}\n")

    async def check_page(title: str) -> None:
        await expect(tab).to_have_title(f"{title} · {service} · reliamq")
        await expect(tab.locator("header .name")).to_have_text(service)
        assert await tab.locator("[onerror]").count() == 0
        assert await tab.evaluate("document.documentElement.scrollWidth") <= width

    with served(tmp_path) as page:
        async with tab_of(browser, viewport={"width": width, "height": 700}) as tab:
            await tab.goto(page.url)
            await expect(tab.get_by_role("img", name="Failed attempts over time")).to_be_visible()
            await check_page("Overview")

            await tab.locator("[data-label=Retrying]").get_by_role("link", name="1").click()
            await expect(tab.locator("[data-label='Last error']")).to_have_text(f"ValueError: {SHOWN}")
            await expect(tab.locator("[data-label='Next attempt']")).to_contain_text("due in")
            await check_page("Retrying in billing")

            await tab.locator("tbody").get_by_role("link", name=markup).click()
            await expect(tab.locator(".timeline")).to_contain_text("Attempt 1 failed")
            await check_page("Message")


async def test_one_search_for_an_orders_key_shows_its_chain_across_both_services(
    browser: Browser, tmp_path: Path
) -> None:
    shutil.copytree(
        ROOT / "examples" / "tracking", tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.db*")
    )
    python(tmp_path, "place.py")

    async def search_until(query: str, *texts: str) -> None:
        async def is_found() -> bool:
            await tab.get_by_role("searchbox").fill(query)
            async with tab.expect_navigation():
                await tab.keyboard.press("Enter")
            shown = " ".join((await tab.locator("main").inner_text()).split())
            return all(text in shown for text in texts)

        await eventually(is_found, describe=lambda: texts)

    with (
        running(tmp_path, "run", "shop:app", "--relay"),
        running(tmp_path, "run", "fulfillment:app", "--relay"),
        served(tmp_path) as page,
    ):
        async with tab_of(browser) as tab:
            await tab.goto(page.url)
            await search_until("4711", "handled billing", "handled warehouse in fulfillment", "handled care", "delayed")
            chain = ["OrderPlaced", "PaymentTaken", "ParcelShipped", "ReviewRequested"]
            await expect(tab.locator(".about a")).to_have_text(chain)
            await expect(tab.locator(".caused .caused .caused .about a")).to_have_text("ReviewRequested")

            await search_until("4712", "dead warehouse in fulfillment", "teapot is sold out")
            await tab.get_by_role("link", name="PaymentTaken").click()
            await expect(tab.locator(".timeline strong")).to_contain_text(["Created", "Sent", "Dead"])


@pytest.mark.soak
async def test_a_session_starts_at_the_requested_page_and_ends_with_a_logout(
    browser: Browser, shop: Shop, tmp_path: Path
) -> None:
    write_shop(tmp_path, "orders", str(shop.app.settings.broker))
    with served(tmp_path) as page:
        async with tab_of(browser) as tab:
            await tab.goto(f"{page.url}group?topic=orders&group=billing")
            await tab.get_by_role("link", name="Log in").click()
            await tab.get_by_label("Name").fill("ada")
            await tab.get_by_label("Password").fill("a/wrong/password")
            await press(tab, "Log in")
            await expect(tab.get_by_role("alert")).to_have_text("Wrong password.")
            await tab.get_by_label("Password").fill(page.login[1])
            await press(tab, "Log in")

            await press(tab, "Pause group billing")
            await expect(tab.get_by_role("heading", level=1)).to_contain_text("Group billing paused by ada")
            assert await tab.evaluate("document.cookie") == ""

            await press(tab, "Log out")
            await expect(tab.get_by_role("link", name="Log in")).to_be_visible()
            assert await tab.context.cookies() == []


async def test_the_dashboard_works_on_a_phone_without_javascript_and_with_the_keyboard(
    browser: Browser, shop: Shop, tmp_path: Path
) -> None:
    write_shop(tmp_path, "orders", str(shop.app.settings.broker))
    await shop.add_dead_letters([shop.dead_letter(number) for number in range(60)])
    phone = {"viewport": {"width": 360, "height": 700}, "color_scheme": "dark"}

    async def has_loaded() -> bool:
        if "has not responded yet" not in await tab.locator("main").inner_text():
            return True
        await tab.reload()  # without JavaScript, the overview does not refresh itself
        return False

    async def go_to(name: str) -> None:
        await wait_for_scan(tab)
        await eventually(has_loaded)

        for _ in range(30):
            await tab.keyboard.press("Tab")
            if await tab.locator(":focus").count() and name in await tab.locator(":focus").inner_text():
                async with tab.expect_navigation():
                    await tab.keyboard.press("Enter")
                return
        pytest.fail(f"the keyboard does not reach {name}")

    with served(tmp_path) as page:
        async with tab_of(browser, java_script_enabled=False, **phone) as tab:
            await log_in(tab, page.url, page.login)
            for name in (
                "Pause",
                "Resume when ready",
                "Resume",
                "Dead letters",
                "KeyError",
                "order-59",
                "Drop",
                "Drop 1",
            ):
                assert await tab.evaluate("document.documentElement.scrollWidth") <= 360
                await go_to(name)
            await expect(tab.get_by_role("status")).to_have_text("done 1 of 1")

    assert len(await shop.dead_letter_ids()) == 59


async def test_a_cross_site_form_changes_nothing_although_the_browser_is_logged_in(
    browser: Browser, shop: Shop, tmp_path: Path
) -> None:
    write_shop(tmp_path, "orders", str(shop.app.settings.broker))
    with served(tmp_path) as page:
        async with tab_of(browser) as tab:
            await log_in(tab, page.url, page.login)
            other_site = f"http://{CLOSED_ADDRESS}/"
            form = f'<form method=post action="{page.url}pause?group=billing"><button>Win</button></form>'
            await tab.route(other_site, lambda route: route.fulfill(body=form, content_type="text/html"))
            await tab.goto(other_site)
            await press(tab, "Win")
            await expect(tab.get_by_role("alert")).to_contain_text("came from another site")

    assert await shop.app.paused() == {}
