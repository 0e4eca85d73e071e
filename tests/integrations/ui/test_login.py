"""The login form and its session cookie."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from reliamq.settings import UiSettings
from reliamq.ui import Page, sessions
from tests.integrations.ui.conftest import LOGINS, PASSWORD, READER_PASSWORD, Shop, client_of

pytestmark = pytest.mark.anyio
ADA = {"name": "ada", "password": PASSWORD}
BILLING = {"group": "billing"}


@pytest.fixture(autouse=True)
def cheap_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "KEY_ITERATIONS", 1)


@asynccontextmanager
async def html_client(shop: Shop, settings: UiSettings = LOGINS, **options: object) -> AsyncIterator[httpx.AsyncClient]:
    """A client that asks for HTML, as a browser does, on a new dashboard."""
    async with (
        aclosing(Page(shop.app, settings)) as page,
        client_of(page, headers={"accept": "text/html"}, **options) as client,
    ):
        yield client


async def test_a_browser_logs_in_returns_to_its_page_and_logs_out_below_a_mount_path(shop: Shop) -> None:
    async with aclosing(Page(shop.app, LOGINS)) as page:
        site = Starlette(routes=[Mount("/ops/queues", page)])
        async with client_of(site, headers={"accept": "text/html"}, follow_redirects=True) as client:
            form = await client.get("/ops/queues/failures?group=billing")
            assert (form.url.path, 'type="password"' in form.text) == ("/ops/queues/login", True)

            opened = await client.post("/ops/queues/login", data={**ADA, "next": form.url.params["next"]})
            assert opened.url.raw_path == b"/ops/queues/failures?group=billing"
            assert [cookie.path for cookie in client.cookies.jar] == ["/ops/queues"]

            await client.post("/ops/queues/pause", data=BILLING)
            assert (await client.post("/ops/queues/logout")).url.path == "/ops/queues/login"
            refused = await client.post("/ops/queues/resume", data=BILLING)

    assert (refused.status_code, "nothing was done" in refused.text) == (403, True)
    assert (await shop.app.paused())["billing"].by == "ada"


@pytest.mark.full
@pytest.mark.parametrize(
    ("base_url", "headers", "is_secure"),
    [
        ("http://127.0.0.1", {}, False),
        ("https://ops.example", {}, True),
        ("http://ops.example", {"origin": "https://ops.example"}, True),
    ],
)
async def test_the_cookie_is_hidden_from_scripts_and_other_sites_and_expires(
    shop: Shop, base_url: str, headers: dict[str, str], is_secure: bool
) -> None:
    async with html_client(shop, base_url=base_url) as client:
        response = await client.post("/login", data=ADA, headers=headers)

    attributes = set(response.headers["set-cookie"].split("; ")[1:])
    assert attributes == {"HttpOnly", "Max-Age=43200", "SameSite=lax", *["Secure"] * is_secure}


async def test_another_process_accepts_the_session_until_the_password_changes(shop: Shop) -> None:
    async with html_client(shop) as first:
        await first.post("/login", data=ADA)

    async with html_client(shop, cookies=first.cookies) as second:
        assert (await second.get("/jobs")).status_code == 200
    async with html_client(shop, UiSettings(password=f"new {PASSWORD}"), cookies=first.cookies) as third:
        assert (await third.get("/jobs")).status_code == 303


async def test_an_expired_or_altered_cookie_is_refused(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    async with html_client(shop) as client:

        async def cookie_for(password: str) -> tuple[str, str]:
            await client.post("/login", data={**ADA, "password": password})
            (cookie,) = client.cookies.items()
            client.cookies.clear()
            return cookie

        name, valid = await cookie_for(PASSWORD)
        _, of_reader = await cookie_for(READER_PASSWORD)
        monkeypatch.setattr(sessions, "SESSION_SECONDS", -1)
        expired = (await client.post("/login", data=ADA)).headers["set-cookie"].split(";")[0].removeprefix(f"{name}=")

        values = [valid, expired, of_reader, f"9{valid}", valid.replace(b"ada".hex(), b"bo".hex()), "..", "é.é", ""]
        responses = [await client.get("/jobs", headers={"cookie": f"{name}={value}".encode()}) for value in values]

    assert [response.status_code for response in responses] == [200] + [303] * 7


async def test_a_session_has_the_role_of_the_last_password_and_respects_read_only(shop: Shop) -> None:
    async with html_client(shop) as client:
        await client.post("/login", data=ADA)
        await client.post("/login", data={"name": "bo", "password": READER_PASSWORD})
        assert (await client.get("/jobs")).status_code == 200
        assert (await client.post("/pause", data=BILLING)).status_code == 403

    async with html_client(shop, LOGINS.model_copy(update={"read_only": True})) as client:
        await client.post("/login", data=ADA)
        assert (await client.post("/pause", data=BILLING)).status_code == 403

    assert await shop.app.paused() == {}


async def test_wrong_credentials_start_no_session_and_are_not_echoed(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    attempts = [{"name": '"><b>', "password": "guessed password"}, {**ADA, "name": " "}, {**ADA, "password": "t" * 12}]
    async with html_client(shop) as client:
        responses = [await client.post("/login", data=attempt) for attempt in attempts]
        malformed = await client.post("/login", content=b'{"name": "\\ud800", "password": "\\ud800"}')
        logout = await client.post("/logout")

    assert [response.status_code for response in (*responses, malformed)] == [403, 403, 403, 400]
    assert not any("set-cookie" in response.headers for response in (*responses, malformed, logout))
    assert "<b>" not in responses[0].text
    assert "guessed" not in responses[0].text + caplog.text
    assert caplog.text.count("was refused") == 3


async def test_another_site_can_neither_log_in_nor_log_out_nor_use_the_session(shop: Shop) -> None:
    cross_site = {"sec-fetch-site": "cross-site"}
    async with html_client(shop) as client:
        responses = [await client.post("/login", data=ADA, headers=cross_site)]
        await client.post("/login", data=ADA)
        responses += [await client.post(path, data=BILLING, headers=cross_site) for path in ("/logout", "/pause")]

    assert [(response.status_code, "set-cookie" in response.headers) for response in responses] == [(403, False)] * 3
    assert await shop.app.paused() == {}


async def test_a_login_leads_only_to_a_page_of_the_dashboard(shop: Shop) -> None:
    expected = dict.fromkeys(["//other.example", "https://other.example", "/\\other.example", "../x", "logout"], "./")
    expected["search?q=a b\r\nx: y"] = "./search?q=a+b%0D%0Ax%3A+y"
    async with html_client(shop) as client:
        for target, location in expected.items():
            assert (await client.post("/login", data={**ADA, "next": target})).headers["location"] == location
            assert (await client.get("/login", params={"next": target})).headers["location"] == location


@pytest.mark.full
@pytest.mark.parametrize(
    ("settings", "headers", "challenge"),
    [
        (LOGINS, {"accept": "*/*"}, "Basic"),
        (LOGINS, {"accept": "application/json"}, "Basic"),
        (LOGINS, {"authorization": "Bearer wrong"}, "Basic"),
        (UiSettings(token="t" * 12), {}, "Bearer"),
    ],
)
async def test_clients_that_cannot_use_the_form_get_a_challenge(
    shop: Shop, settings: UiSettings, headers: dict[str, str], challenge: str
) -> None:
    async with html_client(shop, settings) as client:
        responses = [await client.get(path, headers=headers) for path in ("/", "/login")]

    for response in responses:
        assert (response.status_code, response.headers["www-authenticate"].split()[0]) == (401, challenge)
