"""The settings for tokens, and the client of a token issuer. No broker is needed."""

from __future__ import annotations

import asyncio
import json
import logging
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import jwt
import pytest
import trustme

from reliamq.parts import credentials
from reliamq.spi import BrokerUnavailable, ConfigurationError
from reliamq_kafka.authentication import login as login_module, oidc
from reliamq_kafka.authentication.login import AuthenticationError, Login
from reliamq_kafka.backend import KafkaBackend
from reliamq_kafka.catalog.commands import grant_command
from reliamq_kafka.settings import read_settings
from tests.backends.kafka.issuer import CLIENT_ID, CLIENT_SECRET, Issuer, run_issuer
from tests.support.servers.closed_port import CLOSED_ADDRESS

pytestmark = pytest.mark.anyio
BROKER = f"kafka://{CLOSED_ADDRESS}"
OAUTH = {"mechanism": "OAUTHBEARER"}
FROM_FILE = {**OAUTH, "password_file": "token"}
CLIENT = {**OAUTH, "username": "shop", "password": "hidden-one"}


def opaque_token(_: float) -> str:
    return str(uuid.uuid4())


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(oidc, "TIMEOUT_SECONDS", 50.0)
    monkeypatch.setattr(credentials, "TIMEOUT_SECONDS", 60.0)


@pytest.fixture
def issuer() -> Iterator[Issuer]:
    with run_issuer(opaque_token) as running:
        yield running


def login_of(issuer: Issuer, **changes: object) -> Login:
    login = read_settings(BROKER, {**issuer.settings, **changes}).login
    assert login is not None
    return login


async def connect(settings: dict[str, object]) -> None:
    async with KafkaBackend(BROKER, settings).storage():
        pass


async def test_concurrent_and_later_connections_share_one_token(issuer: Issuer) -> None:
    login = login_of(issuer, oauth_scope="kafka read")

    secrets = [*await asyncio.gather(*(login.secret() for _ in range(20))), await login.secret()]

    assert [secret.password for secret in secrets] == issuer.tokens * 21
    assert issuer.forms == [{"grant_type": "client_credentials", "scope": "kafka read"}]


async def test_the_audience_is_sent_to_the_issuer(issuer: Issuer) -> None:
    await login_of(issuer, oauth_audience="urn:shop:kafka").secret()

    assert issuer.forms == [{"grant_type": "client_credentials", "audience": "urn:shop:kafka"}]


@pytest.mark.parametrize("code", ["access_denied", "unauthorized_client"])
async def test_denied_access_is_an_authentication_error(issuer: Issuer, code: str) -> None:
    issuer.reply = 403, json.dumps({"error": code}).encode()

    with pytest.raises(ConfigurationError, match=f"authentication failed .*HTTP 403 '{code}'.*'oauth_audience'"):
        await connect(issuer.settings)


@pytest.mark.full
@pytest.mark.parametrize("expires_in", [400, "400", None, "soon", -1])
async def test_a_token_is_replaced_before_it_expires_and_used_until_then_if_the_issuer_is_down(
    issuer: Issuer, expires_in: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a valid `expires_in`, the token's own claim counts."""
    start = time.time()
    token = jwt.encode({"exp": start + 400}, jwt.Key.load("k" * 32, "HS256"))
    issuer.reply = 200, json.dumps({"access_token": token, "expires_in": expires_in}).encode()
    login = login_of(issuer)

    async def token_after(seconds: float) -> str:
        monkeypatch.setattr(time, "time", lambda: start + seconds)
        return (await login.secret()).password

    assert await token_after(0) == token
    issuer.reply = 503, b""
    assert (await token_after(290), len(issuer.forms)) == (token, 1)
    assert (await token_after(310), len(issuer.forms)) == (token, 2)
    with pytest.raises(AuthenticationError, match="HTTP 503"):
        await token_after(401)


async def test_the_client_secret_is_read_for_each_token(issuer: Issuer, tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_text(CLIENT_SECRET)
    login = login_of(issuer, password=None, password_file=file)
    await login.secret()

    issuer.secret = str(uuid.uuid4())
    file.write_text(f"{issuer.secret}\n")
    login.rejected("broker", "rejected")

    assert (await login.secret()).password == issuer.tokens[1]


async def test_failures_flood_neither_the_issuer_nor_the_log(
    issuer: Issuer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(login_module, "PAUSE_SECONDS", 3600)
    monkeypatch.setattr(login_module, "LOG_SECONDS", 3600)
    login = login_of(issuer)
    login.accepted()

    for _ in range(20):
        await login.secret()
        login.rejected("broker", "rejected")
    logged = [record for record in caplog.records if record.name.startswith("reliamq")]
    assert (len(issuer.forms), len(logged)) == (2, 1)

    issuer.reply = 503, b""
    login = login_of(issuer)
    for _ in range(20):
        with pytest.raises(AuthenticationError):
            await login.secret()
    assert len(issuer.forms) == 3


async def test_a_wrong_client_secret_prevents_startup_and_is_not_shown(
    issuer: Issuer, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)

    with pytest.raises(ConfigurationError, match=f"authentication failed for client '{CLIENT_ID}'") as caught:
        await connect({**issuer.settings, "password": "wr0ng-secret"})

    assert r"HTTP 401 'invalid_client: not\n***'" in str(caught.value)
    assert "wr0ng-secret" not in str(caught.value) + caplog.text


@pytest.mark.full
@pytest.mark.parametrize(
    ("status", "body", "cause"),
    [
        (503, b"<html>", "HTTP 503"),
        (429, b'{"error": "slow_down"}', "HTTP 429 'slow_down'"),
        (400, b'{"error": "temporarily_unavailable"}', "temporarily_unavailable"),
        (404, b"", "check that 'oauth_token_url' is the token endpoint"),
        (403, b'{"error": "Forbidden"}', "HTTP 403"),
        (307, b"", "HTTP 307"),
        (200, b"[]", "no access_token"),
        pytest.param(200, b" " * 300_000, "exceeds 256 KiB", id="too large"),
    ],
)
async def test_a_failing_issuer_is_an_outage_with_its_cause(
    issuer: Issuer, status: int, body: bytes, cause: str
) -> None:
    issuer.reply = status, body

    with pytest.raises(BrokerUnavailable, match=f"the token issuer {issuer.url} .*{cause}"):
        await connect(issuer.settings)


async def test_an_unreachable_or_unresponsive_issuer_is_an_outage(
    issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(BrokerUnavailable, match=r"the token issuer .*refused"):
        await connect({**issuer.settings, "oauth_token_url": f"http://{CLOSED_ADDRESS}/token"})

    monkeypatch.setattr(oidc, "TIMEOUT_SECONDS", 0.1)
    issuer.responding.clear()
    with pytest.raises(BrokerUnavailable, match=r"the token issuer .*no response within 0\.1 s"):
        await connect(issuer.settings)


async def test_the_certificate_of_the_issuer_is_verified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("no_proxy", "*")
    authority = trustme.CA()
    file = tmp_path / "authority.pem"

    with run_issuer(opaque_token, authority) as issuer:
        with pytest.raises(BrokerUnavailable, match=r"CERTIFICATE_VERIFY_FAILED.*set 'oauth_ca_file'"):
            await connect(issuer.settings)
        with pytest.raises(ConfigurationError, match="'oauth_ca_file' must name a file"):
            await connect({**issuer.settings, "oauth_ca_file": str(file)})
        assert issuer.forms == []

        authority.cert_pem.write_to_path(file)
        assert [(await login_of(issuer, oauth_ca_file=str(file)).secret()).password] == issuer.tokens


@pytest.mark.parametrize(
    ("settings", "fault"),
    [
        ({**OAUTH, "password_file": "/no/such/file"}, "cannot be read"),
        ({"credentials": lambda: "hidden-one"}, "returned no user; set 'username'"),
    ],
)
async def test_a_source_that_cannot_work_prevents_startup(settings: dict[str, object], fault: str) -> None:
    with pytest.raises(ConfigurationError, match=fault):
        async with KafkaBackend(BROKER, settings).publisher():
            pass


@pytest.mark.parametrize(
    ("settings", "fault"),
    [
        (OAUTH, "requires a token"),
        (CLIENT, "are for a token issuer"),
        ({**FROM_FILE, "oauth_scope": "kafka"}, "are for a token issuer"),
        ({**FROM_FILE, "oauth_audience": "kafka"}, "are for a token issuer"),
        ({**FROM_FILE, "oauth_token_url": "https://issuer"}, "requires the client ID"),
        ({**OAUTH, "username": "shop", "oauth_token_url": "https://issuer"}, "no password"),
        ({"password_file": "token"}, "no user"),
        ({"oauth_token_url": "https://issuer"}, "set 'mechanism' to OAUTHBEARER"),
        ({**CLIENT, "oauth_token_url": "http://issuer/token"}, "must be an https:// URL"),
        ({**CLIENT, "oauth_token_url": "https://shop:hidden-one@issuer"}, "without a user"),
        ({**CLIENT, "oauth_token_url": "https://issuer:port"}, "must be an https:// URL"),
        ({**FROM_FILE, "oauth_extensions": "auth=hidden-one"}, "other than 'auth'"),
        ({**FROM_FILE, "oauth_extensions": "pool"}, "a value of printable ASCII"),
        ({**FROM_FILE, "oauth_extensions": {"pool": "a\x01b"}}, "a value of printable ASCII"),
    ],
)
def test_wrong_settings_are_refused_without_showing_a_secret(settings: dict[str, object], fault: str) -> None:
    with pytest.raises(ConfigurationError, match=fault) as caught:
        read_settings(BROKER, settings)

    assert "hidden-one" not in str(caught.value)


def test_extensions_can_be_given_in_the_url() -> None:
    settings = read_settings(f"{BROKER}?oauth_extensions=logicalCluster=lkc-1,identityPoolId=pool-1", FROM_FILE)

    assert settings.oauth_extensions == {"logicalCluster": "lkc-1", "identityPoolId": "pool-1"}


def test_a_suggested_acl_for_a_token_is_not_for_anonymous_users() -> None:
    assert "User:PRINCIPAL " in grant_command(read_settings(BROKER, FROM_FILE), "Read", "--topic orders")
