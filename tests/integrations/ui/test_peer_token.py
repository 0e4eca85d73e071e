"""The token of other services opens the evidence, and no page, action or message body."""

from __future__ import annotations

from contextlib import aclosing
from pathlib import Path

import pytest
from pydantic import TypeAdapter

from reliamq import Backoff, ConfigurationError, Settings, outbox
from reliamq.operations.audit import audit_all
from reliamq.settings import UiSettings
from reliamq.ui import Page
from reliamq.ui.routes import ROUTES
from tests.core.history.reconciling import Order, Service
from tests.integrations.ui.conftest import PASSWORD, Shop, client_of
from tests.support.dashboards import READERS, TOKEN, service_settings
from tests.support.tenants import sql

PEERS = UiSettings(peer_token=TOKEN)
pytestmark = pytest.mark.anyio
PEER = {"authorization": f"Bearer {TOKEN}"}
QUERY = {"query": {"kind": "has_tenants"}}
CARD = "card-of-ada"


@pytest.mark.parametrize("logins", [{}, {"password": PASSWORD}, {"user_header": "X-User", "operators": ["*"]}])
async def test_the_peer_token_opens_only_the_evidence(shop: Shop, logins: dict) -> None:
    requests = [("GET", "/openapi.json"), *((route.method, route.path) for route in ROUTES)]
    page = Page(shop.app, UiSettings(peer_token=TOKEN, **logins), open_on_loopback=True)
    async with aclosing(page), client_of(page, headers={**PEER, "x-user": "ada"}) as client:
        statuses = {request: (await client.request(*request, json=QUERY)).status_code for request in requests}

        assert (await client.get("/", auth=("ada", TOKEN), headers={"x-user": ""})).status_code == 401
        await client.post("/login", data={"name": "ada", "password": TOKEN})
        assert not client.cookies

    assert statuses == {**dict.fromkeys(requests, 403), ("POST", "/evidence"): 200}


async def test_a_local_peer_gains_nothing_by_omitting_the_only_token(shop: Shop) -> None:
    async with aclosing(Page(shop.app, PEERS)) as page, client_of(page) as client:
        responses = [await client.request(route.method, route.path) for route in ROUTES]

    assert {response.status_code for response in responses} == {401}
    assert "set ui.password" in responses[0].text


@pytest.mark.parametrize("name", ["password", "reader_password", "token", "reader_token"])
def test_the_peer_token_must_differ_from_the_other_secrets(name: str) -> None:
    with pytest.raises(ConfigurationError, match=f"peer_token.*must differ from ui.{name}") as raised:
        Settings(ui={"peer_token": f"{TOKEN}\n", name: TOKEN})
    assert TOKEN not in str(raised.value)


@pytest.mark.full
@pytest.mark.usefixtures("_unhurried_history")
async def test_a_peer_gets_no_error_text_because_it_can_quote_a_body(tmp_path: Path) -> None:
    billing = Service(tmp_path, "billing", history={"keep": "1d"})

    @billing.app.handler(billing.orders, group="billing", effects="repeatable", retry=Backoff(attempts=1))
    async def bill(order: Order) -> None:
        TypeAdapter(int).validate_python(CARD)

    await billing.send(["failed"])
    await billing.work()
    async with billing.app, billing.app.transaction() as session:
        outbox.add(session, billing.orders, Order(), id="parked")
    await sql(billing.database, "UPDATE reliamq_outbox SET parked_at = 1, error = 'card-of-ada: is invalid'")

    async def errors_with(logins: UiSettings) -> list[str]:
        async with service_settings(billing.app, logins=logins) as settings:
            # On the same broker, it could read the dead letter without the token
            shop = Service(tmp_path, services={"billing": settings}, broker=f"embedded:///{tmp_path}/other.db")
            await shop.start()
            return [repr(await shop.app.history(message_id)) for message_id in ("failed", "parked")]

    assert all(CARD in text for text in await errors_with(READERS))
    failed, parked = await errors_with(PEERS)
    assert CARD not in failed + parked
    assert "ValidationError: see the error on" in failed

    async with aclosing(Page(billing.app, PEERS)) as page, client_of(page, headers=PEER) as client:
        summary = await client.post("/evidence", json={"query": {"kind": "summary", "path": []}})
    assert CARD not in summary.raise_for_status().text


@pytest.mark.full
@pytest.mark.parametrize("keep", ["1d", 0])
@pytest.mark.parametrize("name", ["peer_token", "reader_token", "token"])
async def test_the_audit_reports_a_token_that_opens_more(tmp_path: Path, name: str, keep: object) -> None:
    billing = Service(tmp_path, "billing").handle("billing")
    await billing.start()
    async with service_settings(billing.app, logins=UiSettings(**{name: TOKEN})) as settings:
        shop = Service(tmp_path, services={"billing": settings}, outbox={"keep": keep})
        await shop.start()
        subjects = [finding.subject for finding in await audit_all(shop.app) if "ui.peer_token" in finding.fix]

    assert subjects == ([] if name == "peer_token" else ["service 'billing'"])
