"""The dashboard's overview, failure lists and jobs, mostly through its JSON API."""

from __future__ import annotations

import base64
import json
from contextlib import aclosing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx
import jsonschema
import pytest
from openapi_spec_validator import validate
from sqlalchemy import update
from starlette.applications import Starlette
from starlette.routing import Mount

from reliamq import Reliamq, Saga, SagaContext, Settings, Tenant, outbox
from reliamq.outbox import OutboxMessage
from reliamq.ui import Page, jobs
from reliamq.ui.routes import ROUTES
from tests.integrations.saga_operations import shop as sagas
from tests.integrations.ui.conftest import (
    LOGINS,
    PASSWORD,
    Order,
    Shop,
    client_of,
    operator_client,
    poll_page,
    read_failures,
    start_job,
    wait_for_job,
)
from tests.integrations.ui.test_browser import MARKUP
from tests.support.broker_app import running_worker
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
HTML = {"accept": "text/html"}


async def park(app: Reliamq, topic: object, *numbers: int, tenant: str | None = None) -> None:
    async with app.transaction(tenant=tenant) as session:
        for number in numbers:
            outbox.add(session, topic, Order(number=number), id=f"row-{number}")
        await session.flush()
        await session.execute(update(OutboxMessage).values(parked_at=1e9, attempts=10, error="refused: no permission"))


async def test_the_overview_has_groups_outbox_audit_and_samples(shop: Shop, dashboard: httpx.AsyncClient) -> None:
    await shop.add_dead_letters([shop.dead_letter(1), shop.dead_letter(2)])
    async with shop.app:
        await shop.orders.publish(Order(number=3))
        await park(shop.app, shop.orders, 4)
    await shop.app.pause("billing", by="bo")

    seen = await poll_page(
        dashboard, "/", lambda page: page["findings"] is not None and not page["troubles"] and page["history"]
    )

    (row,) = seen["groups"]
    assert (row["group"], row["paused_by"], row["status"]["unfinished"], row["status"]["dead_letters"]) == (
        "billing",
        "bo",
        1,
        2,
    )
    assert (seen["outbox"]["parked"], seen["history"][0]["dead_letters"]) == (1, 2)
    assert "only this process's own samples" in (await dashboard.get("/", headers=HTML)).text


async def test_an_unavailable_broker_is_reported_and_not_shown_as_empty(tmp_path: Path) -> None:
    shop = Shop(tmp_path, broker=f"redis://user:hunter2@{CLOSED_ADDRESS}")
    await shop.app.create_tables()
    async with operator_client(shop.app) as dashboard:
        await poll_page(dashboard, "/", lambda page: "The broker cannot be read" in "".join(page["troubles"]))
        overview = await dashboard.get("/", headers=HTML)
        counting = await dashboard.post("/jobs", json={"action": "drop", "scope": "all"})
        failures, message = [await dashboard.get(path, headers=HTML) for path in ("/failures", "/message?id=1")]

    assert (counting.status_code, "nothing was done" in counting.text) == (503, True)
    assert "The broker cannot be read" in overview.text
    assert "There are none" not in failures.text
    assert "dead-letter queue cannot be read" in message.text
    assert "No message with this id" not in message.text
    assert not any("hunter2" in response.text for response in (overview, counting, failures, message))


async def test_an_unavailable_broker_does_not_hide_the_dead_letters_of_other_brokers(shop: Shop) -> None:
    await shop.add_dead_letters([shop.dead_letter(1)])
    app = Reliamq(Settings(broker=shop.app.settings.broker, brokers={"legacy": f"redis://{CLOSED_ADDRESS}"}))
    app.topic("orders", Order, groups=["billing"])
    app.topic("old", Order, groups=["billing"], broker="legacy")
    async with operator_client(app) as dashboard:
        seen = await poll_page(
            dashboard, "/failures", lambda page: page["reading"]["is_complete"] and page["reading"]["away"]
        )
        page = await dashboard.get("/failures", headers=HTML)
        job = await wait_for_job(dashboard, await start_job(dashboard, action="replay", scope="all"))

    assert (seen["count"], seen["reading"]["away"], job["state"]) == (1, ["Broker 'legacy'"], "done")
    assert "its dead letters may be missing" in page.text


@pytest.mark.full
async def test_failures_are_grouped_by_error_and_handler_without_those_of_other_applications(
    shop: Shop, dashboard: httpx.AsyncClient
) -> None:
    crashes = [f"its handler was started {n} times and the process died {n} times in it" for n in (3, 12)]
    reasons = ["KeyError: 'fr'", "KeyError: 'it'", "KeyError: 'es'", *crashes, "TimeoutError"]
    letters = [shop.dead_letter(number, reason) for number, reason in enumerate(reasons)]
    now = shop.dead_letter(6, handler="shop.refund", died_at=datetime.now(UTC))
    await shop.add_dead_letters([*letters, now, shop.dead_letter(7, group="of-another-application")])

    seen = await read_failures(dashboard, "/failures")

    found = {(group["latest"]["error"][:30], group["latest"]["handler"]): group for group in seen["groups"]}
    assert {name: group["count"] for name, group in found.items()} == {
        ("KeyError", "shop.bill"): 3,
        ("its handler was started N time", "shop.bill"): 2,
        ("TimeoutError", "shop.bill"): 1,
        ("KeyError", "shop.refund"): 1,
    }
    largest = seen["groups"][0]
    assert (largest["first_at"][11:19], largest["latest"]["id"], sum(largest["trend"])) == ("00:00:00", "order-2", 0)
    assert sum(found["KeyError", "shop.refund"]["trend"][-2:]) == 1


@pytest.mark.full
async def test_messages_are_found_by_id_key_error_traceback_and_body_and_come_in_pages(
    shop: Shop, dashboard: httpx.AsyncClient
) -> None:
    noted = shop.orders.message(Order(number=0, note="Größe XL"), id="noted")
    special = [
        shop.dead_letter(200, message=noted),
        shop.dead_letter(201, "OSError: disk"),
        shop.dead_letter(202, traceback="in pay"),
    ]
    await shop.add_dead_letters([*(shop.dead_letter(number) for number in range(120)), *special])

    async def found(**parameters: object) -> list[str]:
        return [failure["id"] for failure in (await read_failures(dashboard, "/messages", **parameters))["failures"]]

    assert await found(q="order-117") == ["order-117"]
    assert await found(q="account-17") == ["order-117", "order-17"]
    assert await found(q=" DISK ") == ["order-201"]
    assert await found(q="in pay") == ["order-202"]
    assert await found(q="GRÖSSE") == ["noted"]
    assert await found(group="unknown") == []
    assert await found(page=3) == await found(page=99) == [f"order-{number}" for number in range(22, -1, -1)]


async def test_a_message_is_found_in_the_dead_letter_queue_and_in_the_outbox(
    shop: Shop, dashboard: httpx.AsyncClient
) -> None:
    traced = {"traceparent": f"00-{'ab' * 16}-{'cd' * 8}-01"}
    await shop.add_dead_letters(
        [shop.dead_letter(1, message=shop.orders.message(Order(number=1), id="dead", headers=traced))]
    )
    async with shop.app:
        await park(shop.app, shop.orders, 2)
        async with shop.app.transaction() as session:
            outbox.add(session, shop.orders, Order(number=3), id="waiting")
            outbox.add(session, shop.orders, Order(number=4), id="later", delay=timedelta(days=1))

    ids = ("dead", "row-2", "waiting", "later", "unknown")
    seen = [(await dashboard.get("/message", params={"id": message_id})).json()["sightings"] for message_id in ids]

    assert [[sighting["state"] for sighting in sightings] for sightings in seen] == [
        ["dead"],
        ["parked"],
        ["waiting"],
        ["later"],
        [],
    ]
    dead = seen[0][0]
    assert (dead["attempts"], dead["message"]["trace_id"], dead["message"]["headers"]) == (3, "ab" * 16, traced)
    assert json.loads(base64.b64decode(dead["message"]["body_base64"]))["number"] == 1
    assert {
        (await dashboard.get("/message", params={"id": message_id}, headers=HTML)).status_code for message_id in ids
    } == {200}


@pytest.mark.full
@pytest.mark.parametrize(
    ("body", "shown"),
    [
        (b'{"amount": 0.1000000000000000055, "a": 1, "a": null}', "0.1000000000000000055"),
        (b"\xff\x00binary", "ff 00 62"),
        (b"[" * 100_000, "more bytes"),
        (b"[" * 50 + b"]" * 50, "1 more"),
        (json.dumps(list(range(100_000))).encode(), "98,000 more"),
        (b'"\\ud800"', "\\ud800"),
        (b"", "0 bytes"),
    ],
    ids=["exact", "binary", "too deep to read", "deep", "long", "surrogate", "empty"],
)
async def test_any_body_is_shown_within_limits(
    shop: Shop, dashboard: httpx.AsyncClient, body: bytes, shown: str
) -> None:
    await shop.add_dead_letters([shop.dead_letter(1, message=replace(shop.dead_letter(1).message, body=body))])

    page = (await dashboard.get("/message?id=order-1", headers=HTML)).text

    assert (shown in page, len(page) < 300_000) == (True, True)


async def test_message_fields_are_escaped_in_json_and_in_the_log(
    shop: Shop, dashboard: httpx.AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    message = shop.orders.message(Order(number=1, account=MARKUP, note=MARKUP), headers={"h": MARKUP})
    await shop.add_dead_letters([shop.dead_letter(1, MARKUP, message=replace(message, id=MARKUP))])

    response = await dashboard.get("/message", params={"id": MARKUP})
    job = await wait_for_job(dashboard, await start_job(dashboard, action="drop", scope="all", q=MARKUP))

    (seen,) = response.json()["sightings"]
    fields = seen["error"], seen["message"]["key"], seen["message"]["headers"]["h"]
    assert (*fields, json.loads(seen["message"]["body_text"])["note"], job["done"]) == (*[MARKUP] * 4, 1)
    assert (response.headers["content-type"], response.headers["x-content-type-options"]) == (
        "application/json",
        "nosniff",
    )
    (line,) = [line for line in caplog.messages if "has started" in line]
    for text in (response.text, line):
        assert (text.isascii(), text.isprintable(), "<" in text) == (True, True, False)
    assert json.loads(line.partition(": drop ")[2])["q"] == MARKUP


@pytest.mark.full
async def test_a_job_changes_only_the_counted_messages(shop: Shop, dashboard: httpx.AsyncClient) -> None:
    await shop.add_dead_letters([shop.dead_letter(1), shop.dead_letter(2, "OSError"), shop.dead_letter(3)])
    order = {
        "action": "replay",
        "scope": "all",
        "kind": (await read_failures(dashboard, "/failures"))["groups"][0]["kind"],
    }
    counted = (await dashboard.post("/jobs", json=order)).json()
    assert (counted["count"], len(await shop.dead_letter_ids())) == (2, 3)
    await shop.add_dead_letters([shop.dead_letter(4)])

    job = await wait_for_job(
        dashboard, (await dashboard.post("/jobs", json={**order, "until": counted["until"]})).json()
    )

    assert (job["state"], job["done"], await shop.dead_letter_ids()) == ("done", 2, ["order-2", "order-4"])
    assert (await read_failures(dashboard, "/failures"))["count"] == 2


@pytest.mark.full
async def test_a_job_that_does_not_fit_into_memory_runs_in_batches_and_keeps_the_order(
    shop: Shop, dashboard: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jobs, "BATCH_BYTES", 5000)
    await shop.add_dead_letters([shop.dead_letter(number) for number in range(1900, -1, -100)])  # all have one key

    async with shop.app, running_worker(shop.app):
        job = await wait_for_job(dashboard, await start_job(dashboard, action="replay", scope="all"))
        await eventually(lambda: len(shop.handled) == 20)

    assert (job["done"], job["total"], shop.handled, await shop.dead_letter_ids()) == (
        20,
        20,
        list(range(0, 2000, 100)),
        [],
    )


@pytest.mark.full
async def test_a_replay_that_the_broker_rejects_fails_with_the_reason_and_loses_nothing(tmp_path: Path) -> None:
    shop = Shop(tmp_path, max_message_bytes=200)
    await shop.add_dead_letters([shop.dead_letter(1, message=replace(shop.dead_letter(1).message, body=b" " * 300))])
    async with operator_client(shop.app) as dashboard:
        job = await wait_for_job(dashboard, await start_job(dashboard, action="replay", scope="all"))

    assert (job["state"], "200" in job["trouble"], await shop.dead_letter_ids()) == ("failed", True, ["order-1"])


@pytest.mark.full
async def test_parked_rows_of_all_tenants_are_requeued_and_dropped(tmp_path: Path) -> None:
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("north", "south")]
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db"), tenants=lambda: tenants)
    orders = app.topic("orders", Order, groups=["billing"])
    async with app:
        for tenant in tenants:
            await park(app, orders, 1, 2, tenant=tenant.name)
    async with operator_client(app) as dashboard:
        rows = (await read_failures(dashboard, "/messages", place="parked"))["failures"]
        (ref,) = [row["ref"] for row in rows if (row["tenant"], row["id"]) == ("south", "row-1")]
        dropped = await wait_for_job(
            dashboard, await start_job(dashboard, place="parked", action="drop", scope="only", only=[ref])
        )
        requeued = await wait_for_job(
            dashboard, await start_job(dashboard, place="parked", action="requeue", scope="all")
        )
        (left,) = (await dashboard.get("/message?id=row-1")).json()["sightings"]
        assert (await dashboard.get("/", headers=HTML)).status_code == 200

    assert (dropped["done"], requeued["done"], left["tenant"], left["state"]) == (1, 3, "north", "waiting")


@pytest.mark.full
@pytest.mark.parametrize(
    ("path", "sent", "status", "expected"),
    [
        ("/jobs", b'{"action": "drop", "scope": "all", "topics": "x"}', 400, "topics: Extra inputs"),
        ("/jobs", b"action=drop", 400, "scope: Field required"),
        ("/jobs", b"action=drop&scope=only", 400, "no message is selected"),
        ("/jobs", b"action=drop&scope=all&only=1", 400, "scope must be 'only'"),
        ("/jobs", b"action=requeue&scope=all", 400, "must be 'replay' or 'drop'"),
        ("/jobs", b"action=drop&scope=all&until=soon", 400, "until: "),
        ("/jobs", b"{broken", 400, "neither a form nor"),
        ("/jobs", b"\xff", 400, "neither a form nor"),
        ("/jobs", b"x" * 200_000, 413, "over 100000 bytes"),
        ("/pause", b"group=unknown", 400, "billing"),
        ("/cancel", b"id=1", 404, "no such job"),
    ],
    ids=range(11),
)
async def test_an_invalid_request_is_refused_with_the_reason(
    dashboard: httpx.AsyncClient, path: str, sent: bytes, status: int, expected: str
) -> None:
    response = await dashboard.post(path, content=sent)

    assert (response.status_code, expected in response.json()["error"]) == (status, True), response.text
    assert (await dashboard.post(path, content=sent, headers=HTML)).status_code == status


@pytest.mark.full
async def test_every_response_matches_the_valid_openapi_document(shop: Shop, dashboard: httpx.AsyncClient) -> None:
    checkout = Saga("checkout", Order)

    @checkout.start(shop.orders, id=lambda order: order.number)
    def place(order: Order, saga: SagaContext) -> Order:
        return order

    shop.app.include_saga(checkout)
    await sagas.store(shop.app, sagas.row("1", started_at=1))
    await shop.add_dead_letters([shop.dead_letter(1), shop.dead_letter(2)])
    validate(document := (await dashboard.get("/openapi.json")).json())
    job = await wait_for_job(dashboard, await start_job(dashboard, action="drop", scope="all", q="order-2"))
    group = {"group": "billing"}
    job_id = {"id": job["id"]}
    parameters = {"message": {"id": "order-1"}, "job": job_id, "cancel": job_id, "pause": group, "resume": group}
    parameters |= {"topic": {"topic": "orders"}, "group": {"topic": "orders", **group}, "search": {"q": "order-1"}}
    parameters |= {"saga": {"saga": "checkout"}, "saga_instance": {"saga": "checkout", "id": "1"}}
    parameters["retries"] = parameters["group"]
    parameters["repair"] = {"approval": f"{'0' * 16}-1.", "until": "2100-01-01T00:00:00Z", "is_prepared": True}
    parameters["review"] = {"checksum": "0"}
    parameters["order"] = {"action": "drop", "scope": "all"}

    for route in ROUTES:
        operation = document["paths"][route.path][route.method.lower()]
        body = {"query": {"kind": "groups"}} if route.is_for_services else None
        response = await dashboard.request(
            route.method, route.path, params=parameters.get(operation["operationId"]), json=body
        )
        schema = operation["responses"][str(response.status_code)]["content"]["application/json"]["schema"]
        jsonschema.validate(response.json(), {**schema, "components": document["components"]})


async def test_the_dashboard_can_be_mounted_below_any_path(shop: Shop) -> None:
    await shop.add_dead_letters([shop.dead_letter(1)])
    async with aclosing(Page(shop.app, LOGINS)) as page:
        site = Starlette(routes=[Mount("/ops/queues", page)])
        async with client_of(site, auth=("ada", PASSWORD), headers=HTML, follow_redirects=True) as dashboard:
            pages = [await dashboard.get(f"/ops/queues{path}") for path in ("", "/login", "/messages", "/page.css")]
            paused = await dashboard.post("/ops/queues/pause", data={"group": "billing"})

    assert {response.status_code for response in pages} == {200}
    assert not any(
        '="/' in response.text or "//" in response.text.replace("sqlite://", "").replace("embedded://", "")
        for response in pages
    )
    assert (paused.url.path, list(await shop.app.paused())) == ("/ops/queues/", ["billing"])


async def test_the_group_of_another_service_has_no_pause_button(tmp_path):
    shop = Shop(tmp_path, groups=["shipping"])
    await shop.app.create_tables()

    async with operator_client(shop.app) as client:
        page = (await client.get("/", headers=HTML)).text

    assert "<code>shipping</code>" in page
    assert "Pause group billing" in page
    assert "Pause group shipping" not in page


@pytest.mark.full
async def test_a_dead_letter_without_a_handler_stays_until_it_is_replayed_to_another_group(tmp_path: Path) -> None:
    shop = Shop(tmp_path, groups=["former"])
    first = shop.dead_letter(1, group="former", handler=shop.app.handlers[0].name)
    same_id = replace(first, message=replace(first.message, body=b'{"number":2}'))
    await shop.add_dead_letters([first, same_id])

    async with operator_client(shop.app) as dashboard:
        job = await wait_for_job(dashboard, await start_job(dashboard, action="replay", scope="all"))
        assert (job["state"], await shop.dead_letter_ids()) == ("failed", ["order-1", "order-1"])
        assert "no handler" in job["trouble"]

        job = await wait_for_job(
            dashboard, await start_job(dashboard, action="replay", scope="all", to_group="billing")
        )
        assert (job["state"], job["done"], await shop.dead_letter_ids()) == ("done", 2, [])


@pytest.mark.full
async def test_a_dead_letter_older_than_the_inbox_window_stays_until_repeats_are_allowed(tmp_path: Path) -> None:
    shop = Shop(tmp_path, groups=["shipping"])
    letter = shop.dead_letter(1, group="shipping", handler="ship")
    old = replace(letter.message, time=letter.message.time.replace(year=2020))
    await shop.add_dead_letters([replace(letter, message=old)])

    async with operator_client(shop.app) as dashboard:
        job = await wait_for_job(dashboard, await start_job(dashboard, action="replay", scope="all"))
        assert (job["state"], "Allow repeats" in job["trouble"]) == ("failed", True)

        job = await wait_for_job(
            dashboard, await start_job(dashboard, action="replay", scope="all", allow_repeats=True)
        )
        assert (job["state"], await shop.dead_letter_ids()) == ("done", [])


@pytest.mark.full
async def test_an_accepted_finding_stays_on_the_overview(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    name = "risks:recovery:outbox.keep"
    monkeypatch.setenv("RELIAMQ_ACCEPTED_FINDINGS", name)

    async with Shop(tmp_path).app as app, operator_client(app) as dashboard:
        seen = await poll_page(dashboard, "/", lambda page: page["findings"] is not None)
        html = (await dashboard.get("/", headers=HTML)).text

    assert [finding["name"] for finding in seen["findings"] if finding["severity"] == "accepted"] == [name]
    assert ">accepted</span>" in html
    assert name in html
