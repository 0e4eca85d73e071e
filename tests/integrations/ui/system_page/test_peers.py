"""The system page finds every service, and survives peers that are down, slow, old or faulty."""

from __future__ import annotations

import re
from contextlib import aclosing

import anyio
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from reliamq import Reliamq
from reliamq.operations.audit import audit_all
from reliamq.ui import Page
from tests.integrations.ui.conftest import client_of
from tests.integrations.ui.system_page.services import System, by_name, problems_of, readable, token_of
from tests.support.servers.closed_port import CLOSED_ADDRESS

pytestmark = pytest.mark.anyio
ALL = {"shop", "billing", "ledger"}
MARKUP = "<img src=x onerror=alert(1)>\"'{{7*7}}\x1b\u202e"


def answering(**fields: object) -> Response:
    summary = {"name": "billing", "database_id": "1", "topics": [], "groups": [], **fields}
    return JSONResponse({"kind": "summary", "missing_tables": [], "summary": summary})


async def test_every_dashboard_shows_all_services_although_each_lists_only_its_neighbors(system: System) -> None:
    tokens = set()

    async def recording(scope, receive, send) -> None:
        tokens.add(Request(scope).headers["authorization"])
        await system.pages["ledger"](scope, receive, send)

    system.sites["ledger"] = recording
    for name in ALL:
        view = await system.view(name, lambda view: readable(view) == ALL)

        urls = {other: "./" if other == name else f"{system.urls[other]}/" for other in ALL}
        assert {service["name"]: service["url"] for service in view["services"]} == urls
        assert sorted((*flow["publishers"], flow["topic"], flow["service"]) for flow in view["groups"]) == sorted(
            system.routes
        )
        assert {flow["verdict"]["text"] for flow in view["groups"]} == {"not checked"}
        assert "No worker is running." in problems_of(view, "ledger")

    assert tokens == {f"Bearer {token_of('ledger')}"}
    assert "charges" in await system.html("shop")
    assert "charges" not in await system.html("shop", "/system?service=shop")


@pytest.mark.full
async def test_a_peer_that_goes_down_keeps_its_place_but_not_its_figures(system: System) -> None:
    await system.view("shop", lambda view: readable(view) == ALL)
    system.sites["billing"] = Response(status_code=502)

    view = await system.view("shop", lambda view: readable(view) == {"shop"})

    for name in ("billing", "ledger"):
        assert (by_name(view)[name]["level"], by_name(view)[name]["lag"]) == ("unknown", None)
    assert "502" in problems_of(view, "billing")
    assert {(flow["service"], flow["lag"]) for flow in view["groups"]} == {("billing", None), ("ledger", None)}
    assert {problem["level"] for problem in view["problems"]} == {"unknown"}

    system.sites["billing"] = system.pages["billing"]
    await system.view("shop", lambda view: readable(view) == ALL)


@pytest.mark.full
async def test_a_peer_that_never_answers_blocks_no_page(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reliamq.ui.system.peers.TIMEOUT_SECONDS", 3600)
    monkeypatch.setattr("reliamq.history.storage.remote.client.TIMEOUT_SECONDS", 3600)
    released = anyio.Event()

    async def hanging(*arguments: object) -> None:
        await released.wait()
        await Response(status_code=503)(*arguments)

    system.sites["ledger"] = hanging
    try:
        view = await system.view("billing", lambda view: readable(view) == {"shop", "billing"})
        assert "not responded" in problems_of(view, "ledger")
        assert "Overview" in await system.html("billing", "/")
    finally:
        released.set()


@pytest.mark.full
async def test_each_service_appears_once_whatever_name_it_is_listed_under(system: System) -> None:
    services = {
        "books": system.entry_for("ledger"),
        "myself": system.entry_for("shop"),
        "billing": system.entry_for("billing"),
        "mail": {"url": f"http://{CLOSED_ADDRESS}", "token": token_of("mail")},
        "archive": {"database": f"sqlite:///{system.folder}/archive.db"},
    }
    async with aclosing(Page(system.create_app("shop", services=services))) as system.pages["other"]:
        view = await system.view("other", lambda view: "not responded" not in str(view["problems"]))

    assert sorted(service["name"] for service in view["services"]) == sorted({*ALL, "mail", "archive"})
    assert readable(view) == ALL
    assert "services.mail.url" in problems_of(view, "mail")
    assert "services.archive.url is not set" in problems_of(view, "archive")


@pytest.mark.full
async def test_a_running_service_that_nothing_lists_is_unknown(system: System) -> None:
    page = Page(system.create_app("shop", services={}))
    async with system.running("billing"), aclosing(page) as system.pages["other"]:
        view = await system.view("other", lambda view: view["groups"][-1]["service"] == "billing")

    billing = by_name(view)["billing"]
    assert (billing["level"], billing["url"]) == ("unknown", None)
    assert "worker" in billing["processes"][0]["roles"]
    assert "set services.billing.url" in problems_of(view, "billing")


async def test_text_from_a_peer_stays_text_and_its_links_are_validated(system: System) -> None:
    links = ["javascript:alert(1)", "data:text/html,x", "//127.0.0.1/", "http://user@127.0.0.1/", "./logout"]
    system.sites["billing"] = answering(
        name=MARKUP,
        topics=[MARKUP],
        groups=[{"topic": MARKUP, "group": MARKUP, "is_own": True, "dead_letters": 1, "url": links[0]}],
        processes=[{"name": MARKUP, "roles": [MARKUP], "version": MARKUP}],
        findings=[{"text": MARKUP, "fix": MARKUP, "is_critical": True}],
        errors=[MARKUP],
        database_loss="2999-01-01T00:00:00Z",
    )
    await system.view("shop", lambda view: MARKUP in readable(view))
    pages = [await system.html("shop"), await system.html("shop", "/")]
    assert "&lt;img src=x" in pages[0]

    async def listing_links(scope, receive, send) -> None:
        path = (await Request(scope, receive).json())["query"].get("path")
        peers = [[f"linked-{index}", link] for index, link in enumerate(links)]
        await (answering(name=path[-1]) if path else answering(peers=peers))(scope, receive, send)

    system.sites["billing"] = listing_links
    view = await system.view("shop", lambda view: len(readable(view)) == 2 + len(links))
    assert [service["url"] for service in view["services"] if "linked" in service["name"]] == [None] * len(links)

    for page in pages:
        assert not re.search("<img src=x|\x1b|\u202e|javascript:", page)


@pytest.mark.full
@pytest.mark.parametrize(
    "fields",
    [
        {"groups": "many"},
        {"groups": [{"topic": "orders", "group": "billing", "lag": 10**400}]},
        {"outbox_oldest_seconds": "nan"},
        {"database_loss": "0001-01-01T00:00:00+14:00"},
        {"database_loss": "2027-01-01T00:00:00"},
        {"topics": ["orders"] * 10_001},
    ],
)
async def test_a_peer_with_an_invalid_summary_is_unknown(system: System, fields: dict) -> None:
    system.sites["billing"] = answering(**fields)

    view = await system.view("shop", lambda view: "not a valid status" in problems_of(view, "billing"))

    assert by_name(view)["billing"]["level"] == "unknown"
    assert "not a valid status" in await system.html("shop")


async def test_a_query_is_passed_on_only_to_listed_services(system: System) -> None:
    async with client_of(system.pages["shop"], headers={"authorization": f"Bearer {token_of('shop')}"}) as client:

        async def ask(*path: str) -> dict:
            return (await client.post("/evidence", json={"query": {"kind": "summary", "path": path}})).json()

        assert (await ask("billing", "ledger"))["summary"]["name"] == "ledger"
        assert (await ask("ledger"))["summary_error"] == "services.ledger.url is not set"
        assert (await ask(system.urls["ledger"]))["summary"] is None
        assert (await ask(*["billing", "shop"] * 11))["status"] == 400
        assert "peer-token" not in str(await ask("billing"))


@pytest.mark.full
async def test_listing_a_service_that_only_publishes_causes_no_finding(system: System) -> None:
    async def recovery_findings() -> list[str]:
        findings = await audit_all(system.create_app("billing"))
        return [finding.summary for finding in findings if finding.subject == "recovery"]

    await system.settle("shop")
    assert await recovery_findings() == []

    system.sites["shop"] = Response(status_code=403)
    assert "service 'shop'" in str(await recovery_findings())


@pytest.mark.full
async def test_a_schedule_that_shares_its_name_with_another_service_is_shown_with_its_own_topic(system: System) -> None:
    def with_schedule(name: str) -> Reliamq:
        app = system.create_app(name)
        app.every("@daily", name="cleanup")(lambda: None)
        return app

    async with with_schedule("shop"), with_schedule("billing"), aclosing(Page(with_schedule("billing"))) as page:
        system.pages["other"] = page
        await system.view("other", lambda view: view["findings"] is not None, "/")
        view = await system.view("other", bool)

        urls = {flow["topic"]: flow["url"] for flow in view["groups"] if flow["service"] == "billing"}
        assert set(urls) == {"orders", "schedule.cleanup.of.billing"}
        assert "cleanup" in await system.html("other", urls["schedule.cleanup.of.billing"].removeprefix("."))
