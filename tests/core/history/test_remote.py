"""With `services.NAME.url`, another service's records are read from its dashboard."""

from __future__ import annotations

import json
import logging
import socket
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Any

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse, RedirectResponse, Response

from reliamq import ConfigurationError, Settings, Tenant
from reliamq.app import Internals
from reliamq.history.storage.remote import client
from reliamq.history.tracking.tracker import open_tracker
from reliamq.settings import UiSettings
from reliamq.ui import Page
from tests.core.history.reconciling import Order, Refund, Service, counts_of, reasons_of
from tests.support.dashboards import READERS, TOKEN, service_settings, serving
from tests.support.databases import MYSQL, database_url
from tests.support.tenants import sql
from tests.support.tiers import full

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
LOGIN = {"authorization": f"Bearer {TOKEN}"}


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return database_url(request, getattr(request, "param", "sqlite"), tmp_path)


def shop_with(folder: Path, billing: dict[str, str], **options: Any) -> Service:
    return Service(folder, groups=["billing"], services={"billing": billing}, **options)


async def started_billing(folder: Path, **options: Any) -> Service:
    billing = Service(folder, "billing", **options).handle("billing")
    await billing.start()
    await billing.age(30)
    return billing


@pytest.mark.full
@pytest.mark.parametrize("url", ["sqlite", "psycopg", "asyncpg", MYSQL], indirect=True)
async def test_the_dashboard_gives_the_same_results_as_the_database(tmp_path: Path, url: str) -> None:
    billing = await started_billing(tmp_path, database=url, history={"keep": "1d"})
    billing.rejected = {"dead"}
    direct = shop_with(tmp_path, {"database": url})
    await direct.send(["handled", "lost", "dead"])
    await direct.send(["skipped"], Refund())
    await billing.send(["its own"], Order(account="zoë"))
    direct.lose("lost")
    await billing.work()

    async with service_settings(billing.app, logins=READERS) as settings:
        shop = shop_with(tmp_path, settings)
        assert await shop.counts() == await direct.counts() == {"handled": 1, "missing": 1, "dead": 1, "skipped": 1}
        for query in ("ada", "zoë"):
            history = await shop.app.history(query)
            assert history.messages
            assert history == await direct.app.history(query)
        assert await shop.app.history("\udcff\0") == await direct.app.history("\udcff\0")

        await shop.app.reconcile(repair=True)
        await billing.work()

    assert sorted(message_id for _, message_id in billing.effects) == ["handled", "its own", "lost"]


@pytest.mark.full
@pytest.mark.parametrize("billing_has_tenants", [True, False])
async def test_tenants_need_no_further_setting(tmp_path: Path, billing_has_tenants: bool) -> None:
    def tenants_of(service: str) -> Any:
        return lambda: [Tenant(name, database=f"sqlite:///{tmp_path}/{service}-{name}.db") for name in ("acme", "bolt")]

    billing = Service(tmp_path, "billing", tenants=tenants_of("billing") if billing_has_tenants else None)
    await billing.handle("billing").work()
    for path in tmp_path.glob("billing-*.db" if billing_has_tenants else "billing.db"):
        await sql(f"sqlite:///{path}", "UPDATE reliamq_history_group SET first_seen_at = first_seen_at - 30")

    async with service_settings(billing.app) as settings:
        shop = shop_with(tmp_path, settings, tenants=tenants_of("shop"))
        await shop.send(["1"], tenant="acme")
        await shop.send(["1"], tenant="bolt")
        shop.lose("bolt/1")
        await billing.work()
        result = await shop.app.reconcile()
        history = await shop.app.history("1")

    assert [counts_of(result, tenant=name) for name in ("acme", "bolt")] == [{"handled": 1}, {"missing": 1}]
    assert [(found.tenant, found.groups[0].state) for found in history.messages] == [
        ("acme", "handled"),
        ("bolt", "missing"),
    ]


@pytest.mark.full
async def test_long_ids_and_many_events_are_read_in_smaller_batches(tmp_path: Path) -> None:
    billing = await started_billing(tmp_path)
    await sql(
        billing.database,
        "INSERT INTO reliamq_history_event "
        "(message_id, topic, group_name, message_type, event, happened_at, expires_at) "
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 6000) "
        "SELECT i % 3, 'orders', 'billing', 'Order', 'of the future', i, 0 FROM n",
        "INSERT INTO reliamq_history_progress VALUES ('notice/a_/1', 'x', 1), ('notice/ab/1', '', 1), ('a_', '', 1)",
    )
    ids = ["0", "1", "2", *(f"{'é' * 190}{number}" for number in range(4000))]

    async with service_settings(billing.app) as settings:
        shop = shop_with(tmp_path, settings)
        async with open_tracker(Internals(shop.app).history.snapshot()) as tracker:
            _, reader = await tracker.readers(None)
            assert [row.event for row in await reader.events("orders", "billing", ids)] == ["of the future"] * 6000
            assert await reader.notices("a_") == [("notice/a_/1", "x", 1)]


@pytest.mark.full
async def test_the_endpoint_refuses_strangers_and_oversized_requests(tmp_path: Path) -> None:
    billing = await started_billing(tmp_path)
    groups = {"query": {"kind": "groups"}}
    events = {"kind": "events", "topic": "orders", "group": "billing"}

    async def endless() -> AsyncIterator[bytes]:
        while True:
            yield b" " * 65536

    async def status_of(settings: UiSettings, **request: Any) -> int:
        page = Page(billing.app, settings, open_on_loopback=True)
        async with aclosing(page), httpx.AsyncClient(transport=httpx.ASGITransport(page)) as caller:
            return (await caller.post("http://127.0.0.1/evidence", **request)).status_code

    assert await status_of(READERS, json=groups, headers=LOGIN) == 200
    assert await status_of(READERS, content=endless()) == 401
    assert await status_of(READERS, json=groups, headers={"authorization": "Bearer wrong"}) == 401
    assert await status_of(UiSettings(), json=groups) == 403
    assert await status_of(UiSettings(), json=groups, headers={"authorization": "Bearer "}) == 403
    assert await status_of(READERS, content=endless(), headers=LOGIN) == 413
    for query in ({**events, "ids": ["1"] * 2001}, {**events, "ids": ["\udcff"]}, {"kind": "bodies"}, None):
        assert await status_of(READERS, content=json.dumps({"query": query}), headers=LOGIN) == 400


@pytest.mark.full
async def test_only_a_process_that_reads_a_service_needs_its_token(tmp_path: Path) -> None:
    billing = await started_billing(tmp_path)
    async with service_settings(billing.app) as settings:
        shop = shop_with(tmp_path, {"url": settings["url"]})
        await shop.send(["1"])
        await billing.work()

        assert await shop.counts() == {"unknown": 1}
        assert "services.billing.token is not set" in str((await shop.app.history("1")).notes)


FAULTS = {
    "upgrade reliamq in that service": Response(status_code=404),
    "services.billing.token": Response(TOKEN, 401),
    "redirects are not followed": RedirectResponse("/elsewhere"),
    "HTTP 502; start its dashboard": Response("<html>", 502),
    "no *** here (HTTP 503)": JSONResponse({"error": f"no {TOKEN}\nhere"}, 503),
    "the response has over": Response(b" " * (client.MAX_RESPONSE_BYTES + 1)),
}
NONSENSE = [
    TOKEN,
    "{}",
    "[" * 100_000,
    '{"kind": "processed", "missing_tables": []}',
    '{"kind": "processed", "missing_tables": [], "processed": {"another id": 1}}',
    '{"kind": "processed", "missing_tables": [], "processed": {"lost": NaN}}',
]


@pytest.mark.full
@pytest.mark.parametrize("failing_kind", ["has_tenants", "now", "groups", "processed", "events"])
async def test_a_service_without_a_valid_answer_makes_messages_unknown(
    tmp_path: Path, failing_kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "httpcore")
    billing = await started_billing(tmp_path)
    page = Page(billing.app, READERS)
    paths = set()
    fault: Any = page

    async def site(scope: Any, receive: Any, send: Any) -> None:
        async def receive_again() -> dict[str, Any]:
            return {"type": "http.request", "body": body}

        paths.add(scope["path"])
        body = await Request(scope, receive).body()
        await (fault if json.loads(body)["query"]["kind"] == failing_kind else page)(scope, receive_again, send)

    async with aclosing(page), serving(site) as url:
        shop = shop_with(tmp_path, {"url": url, "token": TOKEN})
        await shop.send(["lost"])
        shop.lose("lost")
        assert await shop.counts() == {"missing": 1}

        nonsense = [("not that of a reliamq dashboard", Response(text)) for text in NONSENSE]
        for explanation, response in [*FAULTS.items(), *nonsense]:
            fault = response
            result = await shop.app.reconcile(repair=True)
            assert (counts_of(result), result.is_complete) == ({"unknown": 1}, False)
            assert explanation in reasons_of(result)
            assert TOKEN not in f"{result} {shop.app.settings!r} {caplog.text}"

    assert paths == {"/evidence"}


@pytest.mark.parametrize("is_listening", [False, *full(True)])
async def test_an_unreachable_or_silent_service_makes_messages_unknown(
    tmp_path: Path, is_listening: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "TIMEOUT_SECONDS", 0.2)
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if is_listening:
            server.listen()

        shop = shop_with(tmp_path, {"url": f"http://127.0.0.1:{server.getsockname()[1]}", "token": TOKEN})
        await shop.send(["lost"])
        shop.lose("lost")
        result = await shop.app.reconcile()
        history = await shop.app.history("lost")

    assert (counts_of(result), result.is_complete) == ({"unknown": 1}, False)
    assert "start its dashboard, or check services.billing.url" in reasons_of(result)
    assert "service 'billing' was not searched" in history.notes[0]


@pytest.mark.parametrize(
    ("service", "error"),
    [
        ({}, "either 'url' and 'token', or 'database'"),
        ({"url": "http://billing", "token": TOKEN, "database": "sqlite:///b.db"}, "not both"),
        ({"database": "sqlite:///b.db", "token": TOKEN}, "ui.peer_token"),
        ({"url": "billing:8400", "token": TOKEN}, "not the URL of a dashboard"),
        ({"url": "http://billing:port", "token": TOKEN}, "not the URL of a dashboard"),
        ({"url": f"http://ada:{TOKEN}@billing", "token": TOKEN}, "must not have credentials"),
        ({"url": "http://billing/{tenant}", "token": TOKEN}, "answers for all tenants"),
        ({"url": "http://billing", "token": f"{TOKEN}\nx"}, "printable ASCII"),
        ({"url": "http://billing", "token": TOKEN, "schema": "billing"}, "knows its tables"),
    ],
)
def test_invalid_settings_are_refused_without_showing_the_token(service: Any, error: str) -> None:
    with pytest.raises(ConfigurationError, match=f"services.billing.*{error}") as raised:
        Settings(services={"billing": service})
    assert TOKEN not in str(raised.value)
