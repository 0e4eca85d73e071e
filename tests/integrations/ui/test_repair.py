"""From a list of missing messages to a verified repair."""

from __future__ import annotations

import html
import re
from collections.abc import AsyncIterator
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from itertools import cycle
from pathlib import Path

import anyio
import httpx
import jsonschema
import pytest

from reliamq import Tenant
from reliamq.operations.environments.marking import mark_servers
from reliamq.ui import Page
from tests.core.history.reconciling import Service, next_status, run_reconcile, shop_in
from tests.core.history.test_diverged import send_two_versions
from tests.integrations.ui.conftest import (
    LOGINS,
    PASSWORD,
    READER_PASSWORD,
    client_of,
    operator_client,
    poll_page,
    tab_of,
    wait_for_job,
)
from tests.support.dashboards import serving
from tests.support.tenants import sql

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
HTML = {"accept": "text/html"}
READER = ("bo", READER_PASSWORD)
PACKAGE = "reliamq.ui.reconciliation"


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{PACKAGE}.repair.MIN_PAUSE_SECONDS", 0.05)
    monkeypatch.setattr(f"{PACKAGE}.repair.PAUSE_FACTOR", 1)


@pytest.fixture
async def billing(tmp_path: Path) -> Service:
    billing = Service(tmp_path, "accounts").handle("billing")
    await billing.start()
    return billing


@pytest.fixture
async def shop(tmp_path: Path, billing: Service) -> Service:
    """A publisher of a, b and c, of which the broker has lost b and c."""
    shop = shop_in(tmp_path, "accounts")
    await shop.send(["a", "b", "c"])
    shop.lose("b", "c")
    return shop


@pytest.fixture
async def dashboard(shop: Service) -> AsyncIterator[httpx.AsyncClient]:
    async with operator_client(shop.app) as client:
        yield client


async def check(client: httpx.AsyncClient, path: str = "/reconciliation", **filters: object) -> dict:
    """Return a page after a new check."""
    after = datetime.now(UTC).isoformat()
    return await poll_page(client, path, lambda page: not page["check"]["is_checking"], after=after, **filters)


async def confirm(client: httpx.AsyncClient, preview: dict) -> dict:
    order = {"approval": preview["approval"], "until": preview["plan"]["until"], "is_prepared": True}
    return (await client.post("/repair", json=order)).raise_for_status().json()


async def until_pending(client: httpx.AsyncClient, job: dict) -> dict:
    return await poll_page(client, "/job", lambda job: "pending" in job["progress"] or job["trouble"], id=job["id"])


async def read_html(client: httpx.AsyncClient, path: str, page: dict, /, **filters: object) -> str:
    """Return the HTML for the JSON of a job or a check."""
    params = {"id": page["id"]} if path == "/job" else {"after": page["check"]["after"], **filters}
    return (await client.get(path, params=params, headers=HTML)).raise_for_status().text


def verdict_in(text: str) -> str:
    return re.search(r'id="verdict"[^>]*>([^<]*)', text)[1]


def lists_in(report: dict) -> list[tuple]:
    return [(entry["state"], entry["service"], entry["group"], entry["ids"]) for entry in report["affected"]]


async def test_missing_messages_are_listed_repaired_and_verified_once_they_are_handled(dashboard, billing, caplog):
    report = await check(dashboard)
    assert lists_in(report) == [("missing", "accounts", "billing", ["b", "c"])]
    assert 'href="message?id=b"' in await read_html(dashboard, "/reconciliation", report)
    assert 'href="repair"' in (await dashboard.get("/message?id=b", headers=HTML)).text

    preview = await check(dashboard, "/repair")
    assert "Repair 2 messages" in await read_html(dashboard, "/repair", preview)
    job = await until_pending(dashboard, await confirm(dashboard, preview))
    assert (job["done"], verdict_in(await read_html(dashboard, "/job", job))) == (2, "Verifying")

    await billing.work()
    job = await wait_for_job(dashboard, job)

    assert verdict_in(await read_html(dashboard, "/job", job)) == "Verified"
    assert [message_id for _, message_id in billing.effects] == ["a", "b", "c"]
    assert (await check(dashboard))["is_verified"]
    assert f'"ada" has started job {job["id"]}: repair' in caplog.text


@pytest.mark.full
async def test_the_preview_has_the_warnings_of_the_command_and_the_documented_json(shop, dashboard):
    preview = await check(dashboard, "/repair")
    text = html.unescape(await read_html(dashboard, "/repair", preview))
    document = (await dashboard.get("/openapi.json")).json()
    for name, page in {"RepairPreview": preview, "ReconciliationReport": await check(dashboard)}.items():
        jsonschema.validate(page, {"$ref": f"#/components/schemas/{name}", "components": document["components"]})

    printed = (await run_reconcile(shop.app, "--repair", "--since", "all")).stderr

    warnings = re.findall("f the database of .*", printed)
    assert warnings
    assert all(warning in text for warning in [*warnings, "Advance the sequences"])


@pytest.mark.full
async def test_a_repair_needs_the_confirmation_of_the_recovery_steps(dashboard):
    preview = await check(dashboard, "/repair")

    response = await dashboard.post(
        "/repair", data={"approval": preview["approval"], "until": preview["plan"]["until"]}
    )

    assert (response.status_code, "advance its sequences" in response.text) == (400, True)


@pytest.mark.full
async def test_nothing_is_sent_if_more_is_missing_than_was_previewed(shop, dashboard):
    preview = await check(dashboard, "/repair")
    shop.lose("a")

    job = await wait_for_job(dashboard, await confirm(dashboard, preview))

    assert "now misses 3 messages" in await read_html(dashboard, "/job", job)
    assert await shop.counts() == {"missing": 3}


@pytest.mark.full
async def test_nothing_is_sent_if_a_warning_was_not_shown(shop, dashboard, monkeypatch):
    preview = await check(dashboard, "/repair")
    monkeypatch.setattr("reliamq.history.resending.repeats.UNRECORDED_RISKS", "{} has another risk")

    job = await wait_for_job(dashboard, await confirm(dashboard, preview))

    assert "a warning is new" in job["trouble"]
    assert await shop.counts() == {"pending": 1, "missing": 2}


@pytest.mark.full
async def test_a_loss_after_the_preview_is_reported_and_not_sent(shop, billing, dashboard):
    preview = await check(dashboard, "/repair")
    await shop.send(["later"])
    shop.lose("later")

    job = await until_pending(dashboard, await confirm(dashboard, preview))
    await billing.work()
    job = await wait_for_job(dashboard, job)

    assert (job["done"], job["is_verified"], job["summary"]["missing"]) == (2, False, 1)


@pytest.mark.full
@pytest.mark.parametrize("finding", ["3 messages are pending", "1 message is in a dead-letter", "could not be read"])
async def test_a_repair_whose_messages_are_not_handled_is_not_verified(
    billing, dashboard, tmp_path, monkeypatch, finding
):
    job = await until_pending(dashboard, await confirm(dashboard, await check(dashboard, "/repair")))
    if "dead" in finding:
        billing.rejected.add("b")
        await billing.work()
    elif "read" in finding:
        (tmp_path / "accounts.db").rename(tmp_path / "moved.db")
    monkeypatch.setattr(f"{PACKAGE}.repair.MAX_IDLE_SECONDS", 0)

    text = await read_html(dashboard, "/job", await wait_for_job(dashboard, job))

    assert (verdict_in(text), finding in text) == ("Not verified", True)
    assert "not verified" in (await dashboard.get("/jobs", headers=HTML)).text
    assert not (await check(dashboard))["is_verified"]


@pytest.mark.full
@pytest.mark.parametrize(("rejected", "verdict"), [(set(), "Verified"), ({"b"}, "Not verified")])
async def test_only_a_new_dead_letter_keeps_a_repair_from_being_verified(billing, dashboard, rejected, verdict):
    billing.rejected = {"a", *rejected}
    await billing.work()

    job = await until_pending(dashboard, await confirm(dashboard, await check(dashboard, "/repair")))
    await billing.work()
    text = await read_html(dashboard, "/job", await wait_for_job(dashboard, job))

    assert verdict_in(text) == verdict
    assert "1 dead letter from before the repair" in text


@pytest.mark.full
async def test_a_repair_says_how_to_settle_the_messages_of_a_repeatable_handler(tmp_path):
    billing = Service(tmp_path, "accounts", history={"keep": "1d"})
    await billing.handle("billing").handle("receipts", effects="repeatable").start()
    shop = shop_in(tmp_path, "accounts")
    await shop.send(["a", "b"])
    shop.lose("b")

    async with operator_client(shop.app) as client:
        job = await until_pending(client, await confirm(client, await check(client, "/repair")))
        await billing.work()
        text = await read_html(client, "/job", await wait_for_job(client, job))
        (unknown,) = (await check(client))["affected"]

    assert (verdict_in(text), "A repair does not send unknown messages" in text) == ("Not verified", True)
    assert "a crash or a restore" in unknown["reasons"][0]
    assert "outbox replay" in unknown["command"]


@pytest.mark.full
async def test_a_double_click_and_a_second_process_send_nothing_more(billing, dashboard, tmp_path):
    preview = await check(dashboard, "/repair")
    first = await confirm(dashboard, preview)
    assert (await confirm(dashboard, preview))["id"] == first["id"]
    await until_pending(dashboard, first)

    async with operator_client(shop_in(tmp_path, "accounts").app) as other:
        elsewhere = await other.get("/job", params={"id": first["id"]}, headers=HTML)
        second = await until_pending(other, await confirm(other, preview))
        await billing.work()
        jobs = [await wait_for_job(dashboard, first), await wait_for_job(other, second)]

    assert (elsewhere.status_code, "keeps trying" in elsewhere.text) == (404, True)
    assert [(job["done"], job["is_verified"]) for job in jobs] == [(2, True), (0, True)]
    assert len(billing.effects) == 3


@pytest.mark.full
async def test_a_verification_blocks_no_other_job_and_can_be_cancelled(shop, dashboard):
    job = await until_pending(dashboard, await confirm(dashboard, await check(dashboard, "/repair")))
    drop = await dashboard.post("/jobs", json={"action": "drop", "scope": "all", "until": "2100-01-01T00:00:00Z"})
    assert (await wait_for_job(dashboard, drop.json()))["state"] == "done"

    job = await wait_for_job(dashboard, (await dashboard.post("/cancel", json={"id": job["id"]})).json())

    assert (job["state"], job["done"], job["is_verified"], shop.app.is_open) == ("cancelled", 2, False, False)


@pytest.mark.full
async def test_a_later_finding_of_continuous_reconciliation_withdraws_a_verification(
    shop, billing, dashboard, monkeypatch
):
    job = await until_pending(dashboard, await confirm(dashboard, await check(dashboard, "/repair")))
    await billing.work()
    assert (await wait_for_job(dashboard, job))["is_verified"]
    after = (await check(dashboard))["check"]["after"]

    await sql(billing.database, "DELETE FROM reliamq_processed")
    monkeypatch.setattr("reliamq.history.reconciliation.continuous.rounds.DELAY_SECONDS", 0)
    await next_status(shop)
    report = await poll_page(dashboard, "/reconciliation", lambda page: not page["is_verified"], after=after)

    assert verdict_in(await read_html(dashboard, "/reconciliation", report)) == "Out of date"
    assert verdict_in(await read_html(dashboard, "/job", job)) == "Not verified"
    assert (await check(dashboard))["summary"]["missing"] == 3


@pytest.mark.full
async def test_viewers_share_a_check_and_a_reader_has_to_wait_for_the_next(dashboard, monkeypatch):
    monkeypatch.setattr(f"{PACKAGE}.cache.MIN_PAUSE", timedelta(hours=1))
    summaries = []

    async def view() -> None:
        summaries.append((await poll_page(dashboard, "/reconciliation", lambda page: page["summary"]))["summary"])

    async with anyio.create_task_group() as tasks:
        for _ in range(5):
            tasks.start_soon(view)
    again = await dashboard.get("/reconciliation", params={"after": datetime.now(UTC).isoformat()}, auth=READER)

    assert summaries == [again.json()["summary"]] * 5
    assert again.json()["check"]["next_at"]
    assert (await check(dashboard))["summary"] != summaries[0]


@pytest.mark.full
async def test_an_open_page_causes_no_further_check(dashboard, monkeypatch):
    monkeypatch.setattr(f"{PACKAGE}.cache.MIN_PAUSE", timedelta(0))
    monkeypatch.setattr(f"{PACKAGE}.cache.PAUSE_FACTOR", 0)
    text = (await dashboard.get("/reconciliation", headers=HTML)).text
    url = httpx.URL(html.unescape(re.search('data-url="(.*?)"', text)[1]))
    first = await poll_page(dashboard, url.path, lambda page: page["summary"], **url.params)

    later = (await dashboard.get(url)).json()

    assert (later["summary"], later["check"]["is_checking"]) == (first["summary"], False)


@pytest.mark.full
async def test_unknown_messages_have_a_capped_list_a_reason_and_a_command(billing, tmp_path, monkeypatch):
    monkeypatch.setattr(f"{PACKAGE}.check.MAX_LISTED_IDS", 10)
    shop = Service(tmp_path)
    await shop.send(f"<b>{number}" for number in range(12))
    await billing.work()
    filters = {"state": "unknown", "topic": "orders", "group": "billing"}

    async with operator_client(shop.app) as dashboard:
        report = await check(dashboard)
        assert "Showing 6 of 12" in await read_html(dashboard, "/reconciliation", report)
        text = await read_html(dashboard, "/reconciliation", report, **filters)
        assert (await check(dashboard, state="missing"))["affected"] == []
        assert "would send nothing" in await read_html(dashboard, "/repair", await check(dashboard, "/repair"))

    assert (verdict_in(text), "<b>" in text) == ("Not verified", False)
    for expected in ("Showing 10 of 12", "message?id=%3Cb%3E9", "services", "outbox replay", "take effect twice"):
        assert expected in text


@pytest.mark.full
async def test_a_review_covers_only_the_list_that_was_shown(billing, tmp_path):
    async def review(report: dict) -> dict:
        started = await dashboard.post("/review", data={"checksum": report["affected"][0]["checksum"]})
        return await wait_for_job(dashboard, started.json())

    shop = shop_in(tmp_path, "accounts")
    reports = []
    async with operator_client(shop.app) as dashboard:
        for message_id in "ab":
            await send_two_versions(shop, [message_id])
            await billing.work()
            reports.append(await check(dashboard))

        assert "Mark 4 as reviewed" in await read_html(dashboard, "/reconciliation", reports[1])
        assert "the list has changed" in (await review(reports[0]))["trouble"]
        assert "Marked 4 messages" in await read_html(dashboard, "/job", await review(reports[1]))
        assert (await check(dashboard))["affected"] == []


@pytest.mark.full
async def test_each_tenant_has_its_own_list_and_all_are_repaired(tmp_path, monkeypatch):
    monkeypatch.setattr(f"{PACKAGE}.report.LISTS_PER_PAGE", 1)
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("acme", "bolt")]
    shop = Service(tmp_path, tenants=lambda: tenants).handle("billing")
    for tenant in ("acme", "bolt"):
        await shop.send(["a"], tenant=tenant)
        shop.lose(f"{tenant}/a")

    async with shop.running(shop.app.run_worker), operator_client(shop.app) as dashboard:
        report = await check(dashboard, tenant="bolt")
        assert report["affected"] == (await check(dashboard, page=2))["affected"]
        assert "message?id=a&amp;tenant=bolt" in await read_html(dashboard, "/reconciliation", report, page=2)
        assert (await dashboard.get("/reconciliation?tenant=other")).status_code == 404
        job = await wait_for_job(dashboard, await confirm(dashboard, await check(dashboard, "/repair")))

    assert job["is_verified"]
    assert sorted(shop.effects) == [("billing", "acme/a"), ("billing", "bolt/a")]


@pytest.mark.full
async def test_without_kept_rows_the_page_names_the_setting(tmp_path):
    async with operator_client(Service(tmp_path, outbox={}).app) as dashboard:
        text = await read_html(dashboard, "/reconciliation", await check(dashboard))

    assert (verdict_in(text), "set outbox.keep" in text) == ("Not checked", True)


@pytest.mark.full
@pytest.mark.parametrize(("password", "has_form"), [(PASSWORD, True), (READER_PASSWORD, False)])
async def test_a_link_from_another_dashboard_survives_the_login(shop, password, has_form):
    target = "/reconciliation?state=missing&topic=orders&group=billing"
    async with aclosing(Page(shop.app, LOGINS)) as page, client_of(page, follow_redirects=True) as client:
        logged_out = await client.post("/repair", headers={**HTML, "referer": "http://127.0.0.1:8400/repair"})
        form = await client.get(target, headers={**HTML, "sec-fetch-site": "cross-site"})
        arrived = await client.post("/login", data={"name": "bo", "password": password, **form.url.params})
        text = await read_html(client, "/repair", await poll_page(client, "/repair", lambda page: page["plan"]))

    assert 'name="next" value="repair"' in logged_out.text
    assert arrived.url.raw_path.decode() == target
    assert ('name="approval"' in text) == has_form


@pytest.mark.full
async def test_a_dashboard_of_another_environment_changes_nothing(shop, dashboard, tmp_path):
    preview = await check(dashboard, "/repair")
    await mark_servers(shop_in(tmp_path, "accounts", environment="production").app, force=True)

    repair = await wait_for_job(dashboard, await confirm(dashboard, preview))
    review = await wait_for_job(dashboard, (await dashboard.post("/review", json={"checksum": "0"})).json())
    text = html.unescape(await read_html(dashboard, "/repair", await check(dashboard, "/repair")))

    assert all("environment 'production'" in error for error in (repair["trouble"], review["trouble"], text))
    assert (repair["done"], 'name="approval"' in text) == (0, False)


@pytest.mark.full
async def test_a_repair_that_is_cancelled_while_it_sends_can_be_run_again(shop, billing, dashboard, monkeypatch):
    async def stall_after_one(send, positions, key):
        await send(next(iter(positions)))
        stalled.set()
        await anyio.sleep_forever()

    stalled = anyio.Event()
    preview = await check(dashboard, "/repair")
    with monkeypatch.context() as patch:
        patch.setattr("reliamq.history.resending.resender.send_in_order", stall_after_one)
        job = await confirm(dashboard, preview)
        await stalled.wait()
        job = await wait_for_job(dashboard, (await dashboard.post("/cancel", json={"id": job["id"]})).json())
    assert (job["state"], job["done"], shop.app.is_open) == ("cancelled", 1, False)

    job = await until_pending(dashboard, await confirm(dashboard, preview))
    await billing.work()

    assert (job["done"], (await wait_for_job(dashboard, job))["is_verified"]) == (1, True)
    assert [message_id for _, message_id in billing.effects] == ["a", "b", "c"]


@pytest.mark.full
async def test_a_repair_that_cannot_send_fails_with_the_cause(dashboard, monkeypatch):
    async def fail(send, positions, key):
        raise OSError("the disk is full")

    monkeypatch.setattr("reliamq.history.resending.resender.send_in_order", fail)

    job = await wait_for_job(dashboard, await confirm(dashboard, await check(dashboard, "/repair")))

    text = await read_html(dashboard, "/job", job)
    assert (verdict_in(text), "the disk is full" in text) == ("Failed", True)


@pytest.mark.full("browser")
@pytest.mark.parametrize("has_javascript", [True, False])
async def test_a_browser_repairs_although_two_processes_take_turns(shop, billing, browser, tmp_path, has_javascript):
    first = Page(shop.app, LOGINS)
    second = Page(shop_in(tmp_path, "accounts").app, LOGINS)
    pages = cycle([first, second])

    async def balance(scope, receive, send):
        await (first if "." in scope["path"] else next(pages))(scope, receive, send)

    async with (
        aclosing(first),
        aclosing(second),
        billing.running(billing.app.run_worker),
        serving(balance) as url,
        tab_of(browser, java_script_enabled=has_javascript) as tab,
    ):
        await tab.goto(f"{url}/reconciliation?state=missing")
        await tab.get_by_label("Name").fill("ada")
        await tab.get_by_label("Password").fill(PASSWORD)
        await tab.get_by_role("button", name="Log in").click()
        await tab.get_by_role("link", name="Preview the repair").click()
        await tab.get_by_label("These steps are done").check()
        await tab.get_by_role("button", name="Repair 2 messages").click()
        await tab.get_by_text("Verified", exact=True).wait_for()

    assert [message_id for _, message_id in billing.effects] == ["a", "b", "c"]
