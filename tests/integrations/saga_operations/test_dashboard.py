"""The dashboard's pages of sagas, and their JSON."""

from __future__ import annotations

import html
import json
import re

import httpx
import jsonschema
import pytest

from reliamq import Reliamq, Settings, Tenant
from reliamq.ui import sagas
from tests.integrations.saga_operations.shop import check_out, create_app, row, store
from tests.integrations.ui.conftest import READER_PASSWORD, operator_client
from tests.integrations.ui.test_dashboard import HTML

pytestmark = pytest.mark.anyio


async def all_pages(client: httpx.AsyncClient, **params: str) -> list[tuple[str | None, str]]:
    listed = []
    start = ""
    while start is not None:
        response = await client.get("/saga", params={"saga": "checkout", **params, "start": start})
        page = response.raise_for_status().json()
        listed += [(instance["tenant"], instance["id"]) for instance in page["instances"]]
        start = page["next"]
    return listed


async def test_an_instance_has_its_state_timeouts_and_history(app: Reliamq) -> None:
    await check_out(app, unpaid=["a1"], paid=["a2"])

    async with operator_client(app) as dashboard:
        paths = "/sagas", "/saga?saga=checkout", "/saga-instance?saga=checkout&id=a1", "/search?q=a2 "
        responses = [(await dashboard.get(path)).raise_for_status().json() for path in paths]
        completed = (await dashboard.get("/saga-instance?saga=checkout&id=a2")).json()
        near_misses = [
            await dashboard.get(f"/saga-instance?saga=checkout&id={text}") for text in ("A1", "a1%20", "a%00")
        ]
        document = (await dashboard.get("/openapi.json")).json()

    for path, response in zip(paths, responses, strict=True):
        content = document["paths"][path.partition("?")[0]]["get"]["responses"]["200"]["content"]
        jsonschema.validate(response, {**content["application/json"]["schema"], "components": document["components"]})

    overview, listed, instance, found = responses
    assert [(saga["status"]["open"], saga["status"]["oldest_id"]) for saga in overview["sagas"]] == [(1, "a1")]
    assert [summary["id"] for summary in listed["instances"]] == ["a1"]
    assert [(summary["id"], bool(summary["completed_at"])) for summary in found["sagas"]] == [("a2", True)]
    assert json.loads(instance["state"]) == {"order": "a1", "cents": 2500, "charge": None}
    assert [(timeout["type"], timeout["is_overdue"]) for timeout in instance["timeouts"]] == [("PaymentOverdue", False)]
    assert [(step["outcome"], step["message"]["id"], len(step["sent"])) for step in completed["history"]] == [
        ("started", "order-a2", 1),
        ("completed", "payment-a2", 0),
    ]
    assert [response.status_code for response in near_misses] == [404, 404, 404]


@pytest.mark.full
async def test_the_list_of_topics_omits_the_topic_of_the_timeouts(settings: Settings) -> None:
    app = create_app(settings)
    await store(app, row("1", 1))

    async with operator_client(app) as dashboard:
        listed = (await dashboard.get("/topics")).raise_for_status().json()

    assert [topic["name"] for topic in listed["topics"]] == ["charges", "orders", "payments"]


@pytest.mark.full
@pytest.mark.parametrize("tenant", [None, "north"])
async def test_every_link_works_and_ids_are_escaped(
    settings: Settings, tenants: list[Tenant], tenant: str | None
) -> None:
    app = create_app(settings, tenants=tenant and tenants)
    await check_out(app, unpaid=["<b>&x=1"], paid=[], tenant=tenant)

    pages = {}
    pending = ["sagas", "search?q=<b>%26x=1"]
    async with operator_client(app) as dashboard:
        while pending:
            link = pending.pop()
            pages[link] = (await dashboard.get(link, headers=HTML)).raise_for_status().text
            links = map(html.unescape, re.findall(r'href="((?:saga|message\?|group\?)[^"]*)"', pages[link]))
            pending = list({*pending, *links} - pages.keys())

    messages = {link.replace("north%2F", ""): page for link, page in pages.items() if link.startswith("message?")}
    assert len(messages) == 3  # the order, the charge and the timeout
    assert all("Timeline" in page for link, page in pages.items() if link.startswith("message?"))
    assert all("&lt;b&gt;" in page for link, page in pages.items() if link.startswith(("saga", "search")))
    assert not any("<b>" in page for page in pages.values())


async def test_pages_neither_skip_nor_repeat_instances_with_equal_start_times(
    app: Reliamq, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sagas, "PAGE_SIZE", 2)
    ids = ["a", "A", "b:1", "B", "é", "_"]
    started_at = 1_800_000_000.1234567
    await store(app, *(row(text, started_at) for text in ids), row("z", 1.5), row("done", 1, completed_at=2))

    async with operator_client(app) as dashboard:
        oldest, *others = [instance_id for _, instance_id in await all_pages(dashboard)]

    assert (oldest, sorted(others)) == ("z", sorted(ids))


@pytest.mark.full
async def test_tenants_are_merged_and_an_unavailable_tenant_is_reported(
    settings: Settings, tenants: list[Tenant], broken_tenant: Tenant, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sagas, "PAGE_SIZE", 2)
    app = create_app(settings, tenants=tenants)
    for tenant in ("north", "south"):
        await store(app, *(row(text, 10, state=f'"{tenant}"') for text in "abc"), row("d", 20), tenant=tenant)
    tenants.append(broken_tenant)

    async with operator_client(app) as dashboard:
        listed = await all_pages(dashboard)
        of_south = await all_pages(dashboard, tenant="south")
        overview = (await dashboard.get("/sagas")).json()
        found = (await dashboard.get("/search?q=a&tenant=south")).json()["sagas"]
        instances = [
            await dashboard.get(f"/saga-instance?saga=checkout&id=a&tenant={name}") for name in ("south", "", "x")
        ]

    assert listed == [(name, text) for ids in ("abc", "d") for name in ("north", "south") for text in ids]
    assert of_south == [("south", text) for text in "abcd"]
    assert overview["sagas"][0]["status"]["open"] == 8
    assert ["tenant 'east' cannot be read" in error for error in overview["troubles"]] == [True]
    assert [instance["tenant"] for instance in found] == ["south"]
    assert [response.status_code for response in instances] == [200, 400, 404]
    assert instances[0].json()["state"] == '"south"'


async def test_only_an_operator_can_reveal_sensitive_state(
    settings: Settings, caplog: pytest.LogCaptureFixture
) -> None:
    app = create_app(settings, sensitive=True)
    timeouts = json.dumps({"PaymentOverdue": {"id": "t1", "due_at": 5, "body": '{"card": "secret"}'}})
    await store(app, row("1", 1, state='{"card": "secret"', timeouts=timeouts))  # invalid JSON is shown too
    path = "/saga-instance?saga=checkout&id=1"

    async with operator_client(app) as dashboard:
        hidden = [(await dashboard.get(path, headers=headers)).raise_for_status().text for headers in (HTML, {})]
        refused = await dashboard.get(f"{path}&reveal=true", auth=("eve", READER_PASSWORD))
        assert "has viewed" not in caplog.text
        revealed = await dashboard.get(f"{path}&reveal=true", headers=HTML)

    assert not any("secret" in text for text in (*hidden, refused.text))
    assert ">overdue<" in hidden[0]
    assert refused.status_code == 403
    assert "secret" in revealed.text
    assert '"ada" has viewed the state' in caplog.text


async def test_bad_parameters_are_refused_and_no_sagas_is_an_empty_page(settings: Settings) -> None:
    app = create_app(settings)
    await app.create_tables()

    async with operator_client(app) as dashboard, operator_client(Reliamq(settings)) as without_sagas:
        starts = [
            await dashboard.get(f"/saga?saga=checkout&start={start}") for start in ("x", "nan::a", "1::%00", "1:a")
        ]
        unknown = [await dashboard.get(path) for path in ("/saga?saga=x", "/saga?saga=checkout&tenant=x")]
        empty = await without_sagas.get("/sagas", headers=HTML)

    assert [response.status_code for response in (*starts, *unknown)] == [400, 400, 400, 400, 404, 404]
    assert "include_saga" in empty.text
