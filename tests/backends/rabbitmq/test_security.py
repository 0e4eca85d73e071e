"""TLS, authentication, and the errors for connections that fail."""

from __future__ import annotations

import asyncio
import logging
import socket
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
import trustme

from reliamq.spi import BrokerUnavailable, Confirmation, NotPermitted, ReliamqError
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings, read_settings
from reliamq_rabbitmq.storage import open_storage
from tests.backends.rabbitmq.conftest import deadline, drain, message, settings_for
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.rabbitmq import PASSWORD, USER, RabbitmqCluster

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]
WRONG = "wr0ng-password"


def secure(cluster: RabbitmqCluster, **section: object) -> RabbitmqSettings:
    return settings_for(cluster, cluster.secure_url, **{"ca_file": str(cluster.certificate_authority), **section})


async def refusal(settings: RabbitmqSettings, at_start: type[ReliamqError] = BrokerUnavailable) -> BrokerUnavailable:
    """Check that a publisher cannot connect and that startup raises `at_start`. Return the publisher's error."""
    with pytest.raises(BrokerUnavailable) as caught:
        async with open_publisher(settings):
            pass
    with pytest.raises(at_start):
        async with open_storage(settings):
            pass
    return caught.value


def all_texts(error: BaseException | None) -> str:
    """Return the text and repr of an exception and of all its causes."""
    texts = []
    while error is not None:
        texts += [str(error), repr(error)]
        error = error.__cause__ or error.__context__
    return "\n".join(texts)


@pytest.fixture
def log(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    """Captures all levels of all loggers."""
    caplog.set_level(logging.DEBUG)
    return caplog


@pytest.mark.full
async def test_publishing_and_consuming_work_over_tls_and_no_log_shows_the_password(
    rabbitmq: RabbitmqCluster, topic: str, log: pytest.LogCaptureFixture
) -> None:
    settings = secure(rabbitmq)
    async with open_publisher(settings) as publisher:
        outcomes = await publisher.send([message(topic, "secret")], deadline=deadline())
    assert [type(outcome) for outcome in outcomes] == [Confirmation]
    assert len(await drain(settings, topic, 1)) == 1
    assert "aiormq" in log.text or "Connecting" in log.text
    assert PASSWORD not in log.text
    assert quote(PASSWORD, safe="") not in log.text
    assert PASSWORD not in repr(settings) + str(settings) + settings.url


async def test_a_wrong_password_is_reported_but_not_shown(
    rabbitmq: RabbitmqCluster, log: pytest.LogCaptureFixture
) -> None:
    error = await refusal(settings_for(rabbitmq, rabbitmq.url_as(USER, WRONG)), NotPermitted)
    assert f"authentication failed for user '{USER}': wrong user name or password" in str(error)
    assert WRONG not in all_texts(error) + log.text


@pytest.mark.full
async def test_an_unknown_certificate_authority_is_reported_with_the_setting(
    rabbitmq: RabbitmqCluster, tmp_path: Path
) -> None:
    other = tmp_path / "other.pem"
    trustme.CA().cert_pem.write_to_path(other)
    error = await refusal(secure(rabbitmq, ca_file=str(other)))
    assert f"certificate is not accepted by '{other}'" in str(error)
    assert "set 'ca_file'" in str(error)
    assert PASSWORD not in all_texts(error)

    error = await refusal(settings_for(rabbitmq, rabbitmq.secure_url))
    assert "certificate is not accepted by the system's authorities" in str(error)


@pytest.mark.full
async def test_a_tls_mismatch_is_reported(rabbitmq: RabbitmqCluster) -> None:
    tls_on_plain = settings_for(rabbitmq, rabbitmq.url.replace("rabbitmq://", "rabbitmqs://"))
    assert "the TLS handshake failed" in str(await refusal(tls_on_plain))

    plain_on_tls = settings_for(rabbitmq, rabbitmq.secure_url.replace("rabbitmqs://", "rabbitmq://"))
    assert "use rabbitmqs://" in str(await refusal(plain_on_tls))


async def test_a_missing_virtual_host_is_reported(rabbitmq: RabbitmqCluster) -> None:
    error = await refusal(settings_for(rabbitmq, rabbitmq.url.replace(rabbitmq.virtual_host, "sh%2Fop")), NotPermitted)
    assert "no virtual host 'sh/op'" in str(error)


@pytest.mark.soak
async def test_a_connection_limit_is_a_transient_error_and_not_a_missing_permission(
    rabbitmq: RabbitmqCluster,
) -> None:
    """The client hides the broker's reason."""
    rabbitmq.call(f"vhost-limits/{rabbitmq.virtual_host}/max-connections", "PUT", {"value": 0})
    rabbitmq.synchronize()

    error = await refusal(settings_for(rabbitmq))
    assert "the server accepts no more connections: connection limit (0) is reached" in str(error)


@pytest.mark.full
async def test_unreachable_servers_are_reported_and_skipped(
    rabbitmq: RabbitmqCluster, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = socket.getaddrinfo
    nowhere = "nowhere:5672"

    def resolve_locally(host: Any, *arguments: Any, **options: Any) -> Any:
        if host == "nowhere":  # without a DNS request
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_locally)
    error = await refusal(read_settings(f"rabbitmq://{CLOSED_ADDRESS},{nowhere}", {}))
    assert f"{CLOSED_ADDRESS}: connection refused" in str(error)
    assert f"{nowhere}: the host name cannot be resolved" in str(error)

    for _ in range(5):  # the servers are tried in random order
        partly_reachable = settings_for(
            rabbitmq, rabbitmq.url.replace(rabbitmq.addresses[0], f"{CLOSED_ADDRESS},{rabbitmq.addresses[0]}")
        )
        async with open_publisher(partly_reachable) as publisher:
            (outcome,) = await publisher.send([message(topic, "one")], deadline=deadline())
            assert isinstance(outcome, Confirmation)


@pytest.mark.full
async def test_connecting_to_a_silent_server_fails_after_the_request_timeout() -> None:
    async def ignore(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    server = await asyncio.start_server(ignore, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server:
        settings = read_settings(f"rabbitmq://127.0.0.1:{port}?request_timeout_seconds=1", {})
        assert "no response within 1 s" in str(await refusal(settings))
