"""The settings of the registry, authentication, TLS, and the check at startup."""

from __future__ import annotations

import base64
import socket
import ssl
import time
import traceback
from pathlib import Path
from typing import Any

import pytest
import trustme

from reliamq import Credentials, Reliamq, Settings
from reliamq.serializers.schema_registry import RegistryUnavailable, Schema, UnknownSchema, open_registry
from reliamq.spi import ConfigurationError
from reliamq.testing import run
from tests.support.scripted_registry import NO_SUBJECT, Answer, Request, ScriptedRegistry, scripted_registry

pytestmark = pytest.mark.anyio
PROBE = "GET /schemas/types"
SECRET = "hunter2-hunter2"  # noqa: S105
STRING = Schema("AVRO", '"string"')


def settings_for(url: str, start_deadline: float = 0, **registry: Any) -> Settings:
    return Settings(start_deadline=start_deadline, registry={"url": url, "timeout": 60, **registry})


async def connect(url: str, start_deadline: float = 0, **registry: Any) -> None:
    async with open_registry(settings_for(url, start_deadline, **registry)):
        pass


def basic(user: str, password: str) -> str:
    return f"Basic {base64.b64encode(f'{user}:{password}'.encode()).decode()}"


@pytest.mark.parametrize(
    ("values", "problem"),
    [
        ({"url": "registry:8081"}, "must be an http or https URL"),
        ({"url": "memory://"}, "must be an http or https URL"),
        ({"url": "http://registry:port"}, "must be an http or https URL"),
        ({"url": f"http://registry?token={SECRET}"}, "without a query"),
        ({"url": f"https://key:{SECRET}@registry"}, "must not contain credentials"),
        ({"url": "http://a,http://b"}, "single URL"),
        ({"username": "key"}, "no password"),
        ({"password": SECRET}, "no username"),
        ({"username": "key", "token": SECRET}, "both a token and a user"),
        ({"token": SECRET, "password_file": "token"}, "both password_file and token"),
        ({"token": f"Bearer {SECRET}"}, "leave out the word 'Bearer'"),
        ({"credentials": SECRET}, "MODULE:FUNCTION"),
        ({"url": "http://registry", "ca_file": "ca.pem"}, "not encrypted"),
        ({"url": "https://registry", "key_file": "key.pem"}, "no cert_file"),
    ],
)
def test_invalid_settings_are_explained_without_their_secret(values: dict[str, str], problem: str) -> None:
    with pytest.raises(ConfigurationError, match=problem) as raised:
        Settings(registry=values)

    assert "'registry" in str(raised.value)
    assert SECRET not in str(raised.value)


def test_settings_come_from_variables_and_hide_their_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RELIAMQ_REGISTRY__URL", "https://registry.example.com/")
    monkeypatch.setenv("RELIAMQ_REGISTRY__TOKEN", f"{SECRET}\n")

    settings = Settings()

    assert settings.registry.url == "https://registry.example.com"
    assert settings.registry.token.get_secret_value() == SECRET
    assert SECRET not in f"{settings!r} {settings} {settings.model_dump_json()}"


async def test_a_missing_url_is_explained() -> None:
    with pytest.raises(ConfigurationError, match="RELIAMQ_REGISTRY__URL"):
        async with open_registry(Settings()):
            pass


@pytest.mark.parametrize(
    ("values", "header"),
    [
        ({}, None),
        ({"username": "key", "password": "pä:ss"}, basic("key", "pä:ss")),
        ({"token": SECRET}, f"Bearer {SECRET}"),
        ({"credentials": lambda: SECRET}, f"Bearer {SECRET}"),
        ({"credentials": lambda: Credentials(SECRET, user="ada")}, basic("ada", SECRET)),
    ],
)
async def test_requests_are_authenticated(server: ScriptedRegistry, values: dict[str, Any], header: str | None) -> None:
    await connect(server.url, **values)

    assert [request.authorization for request in server.requests] == [header]


async def test_a_rotated_password_file_is_used_without_a_restart(server: ScriptedRegistry, tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text("old\n")
    server.answers["POST /subjects/s"] = NO_SUBJECT

    async with open_registry(settings_for(server.url, username="key", password_file=file)) as registry:
        file.write_text("new\n")
        await registry.find_id("s", STRING)

    assert [request.authorization for request in server.requests] == [basic("key", "old"), basic("key", "new")]


async def test_a_cached_token_is_replaced_after_its_rejection(server: ScriptedRegistry) -> None:
    tokens = iter(["revoked", "valid"])

    def lookup(request: Request) -> Answer:
        return NO_SUBJECT if request.authorization == "Bearer valid" else (401, {})

    server.answers["POST /subjects/s"] = lookup
    settings = settings_for(server.url, credentials=lambda: Credentials(next(tokens), expires_at=time.time() + 3600))

    async with open_registry(settings) as registry:
        with pytest.raises(RegistryUnavailable, match="authentication"):
            await registry.find_id("s", STRING)
        assert await registry.find_id("s", STRING) is None


async def test_a_failing_token_issuer_is_an_outage(server: ScriptedRegistry) -> None:
    def fail() -> str:
        raise OSError("the issuer is down")

    with pytest.raises(RegistryUnavailable, match="the issuer is down"):
        await connect(server.url, credentials=fail)


async def test_a_token_that_cannot_be_sent_is_not_shown(server: ScriptedRegistry) -> None:
    with pytest.raises(ConfigurationError, match="ASCII without spaces") as raised:
        await connect(server.url, credentials=lambda: f"{SECRET} é")

    assert SECRET not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize(
    ("answer", "problem"),
    [
        ((401, {"message": f"{SECRET} is wrong"}), "authentication with the schema registry failed"),
        ((403, b"Forbidden"), "denied access"),
        ((404, {"error_code": 404}), "check registry.url"),
        ((302, b""), "check registry.url"),
        ((200, b"<html>Sign in</html>"), "check registry.url"),
    ],
)
async def test_a_wrong_url_or_wrong_credentials_stop_the_startup_at_once(
    server: ScriptedRegistry, answer: Answer, problem: str
) -> None:
    server.answers[PROBE] = answer

    with pytest.raises(ConfigurationError, match=problem) as raised:
        await connect(server.url, start_deadline=60, token=SECRET)

    assert len(server.requests) == 1
    assert SECRET not in "".join(traceback.format_exception(raised.value))


async def test_startup_waits_for_a_registry_that_is_starting(server: ScriptedRegistry) -> None:
    answers = iter([(503, b""), (200, ["AVRO"])])
    server.answers[PROBE] = lambda _: next(answers)

    await connect(server.url, start_deadline=60)

    assert server.count(PROBE) == 2


async def test_startup_needs_no_global_permission(server: ScriptedRegistry) -> None:
    server.answers[PROBE] = (403, {"error_code": 40301, "message": "User is denied operation"})

    await connect(server.url)

    assert server.count(PROBE) == 1


async def test_startup_fails_on_a_closed_port() -> None:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        with pytest.raises(RegistryUnavailable, match=r"connection refused; check registry\.url"):
            await connect(f"http://127.0.0.1:{reserved.getsockname()[1]}", start_deadline=0.1)


async def test_a_request_has_a_time_limit() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(RegistryUnavailable, match=r"within 0\.1 s"):
        await connect(f"http://127.0.0.1:{silent.getsockname()[1]}", timeout=0.1)


@pytest.mark.full
async def test_tls_verifies_the_server_and_presents_the_client_certificate(tmp_path: Path) -> None:
    authority = trustme.CA()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_REQUIRED
    authority.configure_trust(context)
    authority.issue_cert("127.0.0.1").configure_cert(context)

    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")
    authority.issue_cert("client").private_key_and_cert_chain_pem.write_to_path(tmp_path / "client.pem")

    with scripted_registry(context) as server:
        with pytest.raises(ConfigurationError, match="its certificate is not accepted"):
            await connect(server.url, ca_file=tmp_path / "other.pem")
        with pytest.raises(ConfigurationError, match="'ca_file' must name a file"):
            await connect(server.url, ca_file=tmp_path / "missing.pem")
        # The connection's reset may overtake the server's alert
        with pytest.raises((ConfigurationError, RegistryUnavailable), match="cert_file"):
            await connect(server.url, ca_file=tmp_path / "ca.pem")
        assert server.requests == []

        await connect(server.url, ca_file=tmp_path / "ca.pem", cert_file=tmp_path / "client.pem")
        assert server.count(PROBE) == 1


async def test_users_of_the_same_settings_share_a_client_until_the_last_one_leaves(server: ScriptedRegistry) -> None:
    settings = settings_for(server.url)
    server.answers["GET /schemas/ids/1"] = (200, {"schema": STRING.text})

    async with open_registry(settings) as outer:
        async with open_registry(settings) as inner:
            assert inner is outer
        assert await outer.schema(1) == STRING
    assert server.count(PROBE) == 1

    async with open_registry(settings) as reopened:
        assert await reopened.schema(1) == STRING


async def test_each_test_harness_has_one_empty_registry_in_memory(server: ScriptedRegistry) -> None:
    app = Reliamq(settings_for(server.url))
    other = Reliamq(Settings())

    async with run(app) as stage:
        await stage.add(other)
        async with open_registry(app.settings) as first, open_registry(other.settings) as second:
            schema_id = await first.find_id("s", STRING)
            assert await second.schema(schema_id) == STRING

    async with run(app), open_registry(app.settings) as registry:
        with pytest.raises(UnknownSchema):
            await registry.schema(schema_id)
    assert server.requests == []
