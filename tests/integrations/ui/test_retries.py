"""The pages that list the retrying messages of a consumer group and of the outbox."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import pytest
from sqlalchemy import update

from reliamq import Reliamq, Settings, Tenant, outbox
from reliamq.outbox import OutboxMessage
from reliamq.stores.history_tables import history_tables
from tests.integrations.ui.conftest import READER_PASSWORD, Order, operator_client, poll_page, relaying
from tests.integrations.ui.retrying import failing_app, wait_for_failures
from tests.integrations.ui.test_dashboard import HTML
from tests.integrations.ui.test_topics import BILLING, overview_totals, total
from tests.support.broker_app import running_worker
from tests.support.brokers import Broker, broker as broker, only_on
from tests.support.dashboards import READERS, service_settings
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
FAILED_ONCE = [("m0", 1, "ValueError: no stock")]


async def fail_orders(app: Reliamq, count: int = 1) -> None:
    async with app, running_worker(app):
        for number in range(count):
            await app.topics["orders"].publish(Order(number=number), id=f"m{number}")
        await wait_for_failures(app, count)


async def retries_of(app: Reliamq, **params: str) -> dict:
    async with operator_client(app) as dashboard:
        return (await dashboard.get("/retries", params=BILLING | params)).raise_for_status().json()


def summary(page: dict) -> list[tuple]:
    return sorted((message["id"], message["attempt"], message["error"]) for message in page["messages"])


async def test_a_retry_has_its_error_attempt_and_time_even_without_the_broker(
    tmp_path: Path, database_url: str
) -> None:
    app = failing_app(tmp_path, database=database_url)
    await fail_orders(app)

    page = await retries_of(app)
    offline = await retries_of(failing_app(tmp_path, database=database_url, broker=f"redis://{CLOSED_ADDRESS}"))

    assert (summary(page), page["is_complete"], page["notes"]) == (FAILED_ONCE, True, [])
    assert datetime.fromisoformat(page["messages"][0]["retry_at"]) > datetime.now(UTC)
    assert (summary(offline), offline["is_complete"]) == (FAILED_ONCE, False)
    assert [result["messages"][0]["is_confirmed"] for result in (page, offline)] == [True, False]
    assert "may be incomplete" in offline["notes"][0]


@only_on()
async def test_a_non_blocking_retry_is_listed_on_every_broker(tmp_path: Path, broker: Broker) -> None:
    app = failing_app(tmp_path, broker=broker.with_long_timeouts().url_with(partitions=1))
    await fail_orders(app)

    page = await retries_of(app)

    assert summary(page) == FAILED_ONCE
    assert page["is_complete"] == page["messages"][0]["is_confirmed"] == (app.backend.name != "rabbitmq")


async def test_without_history_a_retry_has_only_its_id_and_the_page_names_the_setting(tmp_path: Path) -> None:
    app = failing_app(tmp_path, database=None, history={})
    async with app, running_worker(app), operator_client(app) as dashboard:
        await app.topics["orders"].publish(Order(number=0), id="m0")
        page = await poll_page(dashboard, "/retries", summary, **BILLING)
        html = (await dashboard.get("/retries", params=BILLING, headers=HTML)).text

    assert summary(page) == [("m0", None, None)]
    assert "set history.keep" in html


@pytest.mark.full
async def test_a_reader_sees_the_failures_of_a_sensitive_topic_without_their_text(tmp_path: Path) -> None:
    app = failing_app(tmp_path, sensitive=True)
    await fail_orders(app)
    events = history_tables(app.settings.tables).event
    async with app, app.transaction() as session:  # the current interval is not counted
        await session.execute(update(events).values(expires_at=events.c.expires_at - 10))

    async with operator_client(app) as dashboard:
        page = await dashboard.get("/retries", params=BILLING, auth=("bo", READER_PASSWORD))
        anonymous = await dashboard.get("/retries", params=BILLING, auth=None)
        totals = await overview_totals(dashboard)

    assert (summary(page.json()), anonymous.status_code) == ([("m0", 1, "ValueError")], 401)
    assert (total(totals["failed"]), total(totals["handled"])) == (1, 0)


@pytest.mark.full
async def test_a_long_backlog_is_scanned_and_the_list_says_that_it_is_truncated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq.parts.pending.MAX_LISTED_MESSAGES", 100)
    monkeypatch.setattr("reliamq.ui.retries.groups.SCAN_SECONDS", TIMEOUT_SECONDS)
    app = failing_app(tmp_path)
    await fail_orders(app, 210)

    page = await retries_of(app)

    times = [message["retry_at"] for message in page["messages"]]
    assert (len(times), times, page["is_complete"]) == (200, sorted(times), False)
    assert "sample of 200" in page["notes"][0]


@pytest.mark.full
async def test_retries_can_be_filtered_by_tenant_and_an_unavailable_tenant_is_reported(tmp_path: Path) -> None:
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("north", "south")]
    app = failing_app(tmp_path, database=None, tenants=tenants)
    async with app, running_worker(app), relaying(app):
        for tenant in tenants:
            async with app.transaction(tenant=tenant.name) as session:
                outbox.add(session, app.topics["orders"], Order(number=0), id="m0")
            await wait_for_failures(app, 1, tenant.name)

    tenants[1] = Tenant("south", database=f"postgresql://{CLOSED_ADDRESS}/south")
    of_all = await retries_of(app)
    of_north = await retries_of(app, tenant="north")
    async with operator_client(app) as dashboard:
        message = await dashboard.get("/message", params={"id": "north/m0", "tenant": "north"}, headers=HTML)

    assert (summary(of_north), of_north["troubles"]) == ([("north/m0", 1, "ValueError: no stock")], [])
    assert summary(of_all) == [*summary(of_north), ("south/m0", None, None)]
    assert "tenant 'south' cannot be read" in of_all["troubles"][0]
    assert "Attempt 1 failed" in message.text


@pytest.mark.full
async def test_the_retries_of_another_service_come_from_its_database_or_its_dashboard(tmp_path: Path) -> None:
    billing = failing_app(tmp_path)
    await fail_orders(billing)

    async def retries_with(**services: dict) -> dict:
        database = f"sqlite:///{tmp_path}/publisher.db"
        publisher = Reliamq(Settings(broker=billing.settings.broker, database=database, services=services))
        publisher.topic("orders", Order, groups=["billing"])
        return await retries_of(publisher)

    assert "setting services" in (await retries_with())["notes"][0]
    assert summary(await retries_with(billing={"database": billing.settings.database})) == FAILED_ONCE
    async with service_settings(billing) as by_url:
        withheld = "ValueError: see the error on that service's dashboard"
        assert summary(await retries_with(billing=by_url)) == [(*entry[:2], withheld) for entry in FAILED_ONCE]
    async with service_settings(billing, logins=READERS) as by_url:
        assert summary(await retries_with(billing=by_url)) == FAILED_ONCE


async def test_the_outbox_lists_rejected_rows_that_are_not_parked(tmp_path: Path, database_url: str) -> None:
    app = failing_app(tmp_path, database=database_url)
    rejected = {"attempts": 2, "error": "<b>full", "available_at": datetime(2100, 1, 1, tzinfo=UTC).timestamp()}
    async with app:
        async with app.transaction() as session:
            for name in ("new", "rejected", "parked"):
                outbox.add(session, app.topics["orders"], Order(number=0), id=name)
        async with app.transaction() as session:
            await session.execute(update(OutboxMessage).filter_by(message_id="rejected").values(rejected))
            await session.execute(update(OutboxMessage).filter_by(message_id="parked").values(**rejected, parked_at=1))

    async with operator_client(app) as dashboard:
        page = (await dashboard.get("/outbox-retries")).json()
        overview, html = [(await dashboard.get(path, headers=HTML)).text for path in ("/", "/outbox-retries")]

    assert summary(page) == [("rejected", 2, "<b>full")]
    assert '<a href="outbox-retries">1</a>' in overview
    assert all(shown in html for shown in ("&lt;b&gt;full", "2100-01-01 00:00:00 UTC"))
