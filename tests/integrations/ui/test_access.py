"""Authentication and authorization in the dashboard."""

from __future__ import annotations

from contextlib import aclosing
from pathlib import Path

import pytest

from reliamq import ConfigurationError, Settings
from reliamq.settings import UiSettings
from reliamq.ui import Page
from reliamq.ui.routes import ROUTES
from tests.integrations.ui.conftest import (
    LOGINS,
    PASSWORD,
    READER_PASSWORD,
    Shop,
    client_of,
    operator_client,
    read_failures,
)
from tests.integrations.ui.served import write_shop
from tests.support.docs import reliamq

pytestmark = pytest.mark.anyio
DROP = {"action": "drop", "scope": "all", "until": "2100-01-01T00:00:00Z"}
CHANGES = {"/jobs": DROP, "/cancel": {"id": "1"}, "/pause": {"group": "billing"}, "/resume": {"group": "billing"}}
REPAIR = {"approval": f"{'0' * 16}-1.", "until": DROP["until"], "is_prepared": True}
CHANGES |= {"/repair": REPAIR, "/review": {"checksum": "0"}}
ADA = {"auth": ("ada", PASSWORD)}
PROXY = UiSettings(user_header="X-User", operators=["ada"], proxies=["10.0.0.0/8"])
REFUSED = {
    "no login is set": (UiSettings(), {}, 403),
    "no login is given": (LOGINS, {}, 401),
    "a wrong password": (LOGINS, {"auth": ("ada", "guessed password")}, 401),
    "a token as a password": (LOGINS, {"auth": ("ada", "t" * 12)}, 401),
    "an empty password that is not set": (UiSettings(token="t" * 12), {"auth": ("ada", "")}, 401),
    "an empty token that is not set": (UiSettings(password=PASSWORD), {"headers": {"authorization": "Bearer "}}, 401),
    "malformed credentials": (LOGINS, {"headers": {"authorization": "Basic ===?"}}, 401),
    "a reader": (LOGINS, {"auth": ("bo", READER_PASSWORD)}, 403),
    "a reader's token": (LOGINS, {"headers": {"authorization": f"Bearer {'r' * 12}"}}, 403),
    "a reader by the proxy": (PROXY, {"address": "10.1.2.3", "headers": {"x-user": "bo"}}, 403),
    "a header that is not the proxy's": (PROXY, {"address": "192.0.2.1", "headers": {"x-user": "ada"}}, 401),
    "a header beside the proxy's": (
        PROXY,
        {"address": "10.1.2.3", "headers": [("x-user", "ada"), ("x-user", "bo")]},
        401,
    ),
    "a read-only dashboard": (LOGINS.model_copy(update={"read_only": True}), ADA, 403),
    "another site": (LOGINS, {**ADA, "headers": {"sec-fetch-site": "cross-site"}}, 403),
    "another port or subdomain": (LOGINS, {**ADA, "headers": {"sec-fetch-site": "same-site"}}, 403),
    "another site by its origin": (LOGINS, {**ADA, "headers": {"origin": "http://other.example"}}, 403),
    "a site that hides its origin": (LOGINS, {**ADA, "headers": {"origin": "null"}}, 403),
}


async def test_every_write_request_is_refused_without_an_operator_or_from_another_site(shop: Shop) -> None:
    assert set(CHANGES) == {route.path for route in ROUTES if route.method != "GET"} - {"/evidence"}
    await shop.add_dead_letters([shop.dead_letter(1)])
    responses = {}
    for case, (settings, options, _) in REFUSED.items():
        async with aclosing(Page(shop.app, settings)) as page, client_of(page, **options) as client:
            responses[case] = {(await client.post(path, json=sent)).status_code for path, sent in CHANGES.items()}

    assert responses == {case: {status} for case, (_, _, status) in REFUSED.items()}
    assert (await shop.dead_letter_ids(), await shop.app.paused()) == (["order-1"], {})


@pytest.mark.full
@pytest.mark.parametrize(
    ("settings", "options", "name"),
    [
        (LOGINS, {**ADA, "headers": {"origin": "http://127.0.0.1:8400"}}, "ada"),
        (LOGINS, {"headers": {"authorization": f"Bearer {'t' * 12}"}}, "token"),
        (PROXY, {"address": "10.1.2.3", "headers": {"x-user": "ada"}}, "ada"),
    ],
)
async def test_an_operator_can_write_with_each_kind_of_login(
    shop: Shop, settings: UiSettings, options: dict, name: str
) -> None:
    async with aclosing(Page(shop.app, settings)) as page, client_of(page, **options) as client:
        assert (await client.post("/pause", data={"group": "billing"})).status_code == 303

    assert (await shop.app.paused())["billing"].by == name


@pytest.mark.parametrize(
    ("settings", "options", "status"),
    [
        (UiSettings(), {}, 200),
        (UiSettings(), {"address": "192.0.2.1"}, 403),
        (UiSettings(), {"base_url": "http://rebound.example:8400"}, 403),
        (UiSettings(), {"headers": {"x-forwarded-for": "192.0.2.1"}}, 403),
        (LOGINS, {}, 401),
        (LOGINS, {"address": "192.0.2.1", "auth": ("bo", READER_PASSWORD)}, 200),
    ],
)
async def test_anonymous_reads_are_allowed_only_locally_and_without_a_configured_login(
    shop: Shop, settings: UiSettings, options: dict, status: int
) -> None:
    await shop.add_dead_letters([shop.dead_letter(1)])
    async with aclosing(Page(shop.app, settings)) as page, client_of(page, **options) as client:
        responses = [await client.get(path) for path in ("/", "/failures", "/message?id=order-1", "/openapi.json")]

    assert {response.status_code for response in responses} == {status}
    assert all("default-src 'none'" in response.headers["content-security-policy"] for response in responses)


async def test_a_sensitive_body_is_hidden_until_an_operator_reveals_it_which_is_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Shop(tmp_path, sensitive=True)
    await shop.add_dead_letters(
        [shop.dead_letter(7007, message=shop.orders.message(shop.orders.models[0](number=4711), id="card"))]
    )
    async with operator_client(shop.app) as dashboard:
        hidden = [
            await dashboard.get("/message?id=card", headers={"accept": kind}) for kind in ("text/html", "text/json")
        ]
        assert not any(
            "4711" in response.text.replace(str(tmp_path), "") or "eyJ" in response.text for response in hidden[:1]
        )
        assert hidden[1].json()["sightings"][0]["message"]["body_base64"] is None
        assert (await read_failures(dashboard, "/messages", q="4711"))["count"] == 0
        assert (await dashboard.get("/message?id=card&reveal=1", auth=("bo", READER_PASSWORD))).status_code == 403
        assert "viewed" not in caplog.text
        assert (
            '"number":4711'
            in (await dashboard.get("/message?id=card&reveal=1")).json()["sightings"][0]["message"]["body_text"]
        )

    assert '"ada" has viewed the body of message "card"' in caplog.text


def test_the_command_refuses_another_address_without_a_login(tmp_path: Path) -> None:
    write_shop(tmp_path, "orders", "embedded:///broker.db")

    done = reliamq(tmp_path, "ui", "shop:app", "--host", "0.0.0.0")  # noqa: S104  # it is refused before it listens

    assert (done.returncode, "has no login; set ui.password" in done.stderr) == (2, True)


def test_logins_come_from_the_environment_and_are_never_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RELIAMQ_UI__PASSWORD", "123456789012\n")
    monkeypatch.setenv("RELIAMQ_UI__OPERATORS", "ada, bo")
    monkeypatch.setenv("RELIAMQ_UI__PROXIES", '["10.0.0.0/8"]')
    ui = Settings().ui
    assert (ui.password.get_secret_value(), ui.operators, ui.proxies) == (
        "123456789012",
        ("ada", "bo"),
        ("10.0.0.0/8",),
    )
    assert "123456789012" not in repr(Settings())

    monkeypatch.setenv("RELIAMQ_UI__TOKEN", "hunter2")
    with pytest.raises(ConfigurationError, match=r"RELIAMQ_UI__TOKEN .* at least 12 characters") as caught:
        Settings()
    assert "hunter2" not in f"{caught.value} {caught.value.__cause__}"
