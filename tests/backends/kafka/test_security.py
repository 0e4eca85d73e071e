"""Connecting with TLS and SASL, and the error message for each kind of misconfiguration."""

from __future__ import annotations

import logging
import socket
import socketserver
import ssl
import time
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import quote

import pytest
import trustme

from reliamq.spi import BrokerUnavailable, ConfigurationError, Confirmation, ReliamqError
from reliamq_kafka.publisher import open_publisher
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.wire.admin import open_admin
from tests.backends.kafka.conftest import message
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.kafka import PASSWORD, USER, KafkaCluster
from tests.support.servers.tcp_stub import serving
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("kafka_connections_closed")]
MECHANISMS = ["SCRAM-SHA-512", *full("PLAIN")]
WRONG = "wr0ng-password"


def secure(kafka: KafkaCluster, **changes: object) -> KafkaSettings:
    """Return settings for the listener SECURE. `changes` are settings, or the URL's scheme, password and hosts."""
    parts: dict[str, object] = {"scheme": "kafkas", "password": PASSWORD, "hosts": kafka.secure_addresses}
    query: dict[str, object] = {"ca_file": kafka.certificate_authority, "mechanism": "PLAIN"}
    for name, value in changes.items():
        (parts if name in parts else query)[name] = value
    wanted = "&".join(f"{name}={quote(str(value))}" for name, value in query.items() if value is not None)
    hosts = parts["hosts"]
    assert isinstance(hosts, list)
    user = f"{USER}:{quote(str(parts['password']), safe='')}"
    return read_settings(f"{parts['scheme']}://{user}@{','.join(hosts)}?{wanted}", {})


async def connection_error(settings: KafkaSettings) -> BrokerUnavailable:
    """Return the error that both a publisher and an admin client raise when they connect."""
    with pytest.raises(BrokerUnavailable) as of_publisher:
        async with open_publisher(settings):
            pass
    with pytest.raises(BrokerUnavailable) as of_admin:
        async with open_admin(settings):
            pass
    assert str(of_publisher.value) == str(of_admin.value)
    return of_admin.value


def all_texts(error: BaseException | None) -> str:
    """Return the text and repr of an exception and of its causes."""
    texts = []
    while error is not None:
        texts += [str(error), repr(error)]
        error = error.__cause__ or error.__context__
    return "\n".join(texts)


@pytest.fixture(autouse=True)
def _long_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a slow handshake on a busy machine from being diagnosed as a timeout."""
    monkeypatch.setattr("reliamq_kafka.wire.diagnosis.PROBE_SECONDS", TIMEOUT_SECONDS)


@pytest.fixture
def log(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    """Captures all loggers at DEBUG level."""
    caplog.set_level(logging.DEBUG)
    return caplog


@pytest.mark.parametrize("mechanism", MECHANISMS)
@pytest.mark.xdist_group("kafka")
async def test_admin_and_publisher_work_and_no_log_shows_the_password(
    kafka: KafkaCluster, topic: str, mechanism: str, log: pytest.LogCaptureFixture
) -> None:
    settings = secure(kafka, mechanism=mechanism)
    async with open_admin(settings) as admin, open_publisher(settings) as publisher:
        assert len(await admin.partitions(topic) or ()) == 3
        outcomes = await publisher.send([message(topic, "secret")], deadline=time.monotonic() + TIMEOUT_SECONDS)
    assert [type(outcome) for outcome in outcomes] == [Confirmation]
    assert "a SASL request" in log.text
    assert PASSWORD not in log.text
    assert PASSWORD not in repr(settings) + str(settings) + settings.url


@pytest.mark.parametrize("mechanism", MECHANISMS)
@pytest.mark.xdist_group("kafka")
async def test_a_wrong_password_is_reported_but_not_shown(
    kafka: KafkaCluster, mechanism: str, log: pytest.LogCaptureFixture
) -> None:
    error = await connection_error(secure(kafka, mechanism=mechanism, password=WRONG))
    assert f"failed for user '{USER}' with {mechanism}: wrong user name or password" in str(error)
    assert WRONG not in all_texts(error) + log.text


@pytest.mark.full
@pytest.mark.xdist_group("kafka")
async def test_an_unknown_ca_is_reported_with_the_setting_to_change(kafka: KafkaCluster, tmp_path: Path) -> None:
    other = tmp_path / "other.pem"
    trustme.CA().cert_pem.write_to_path(other)
    error = await connection_error(secure(kafka, ca_file=other))
    assert f"certificate is not accepted by '{other}'" in str(error)
    assert "set 'ca_file'" in str(error)
    assert PASSWORD not in all_texts(error)

    error = await connection_error(secure(kafka, ca_file=None))
    assert "certificate is not accepted by the system's authorities" in str(error)


async def test_a_certificate_for_another_host_is_reported(tmp_path: Path) -> None:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("another-host.invalid").configure_cert(context)

    class Handshake(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError):
                context.wrap_socket(self.request, server_side=True).close()

    with serving(Handshake) as port:
        error = await connection_error(
            read_settings(f"kafkas://127.0.0.1:{port}", {"ca_file": str(tmp_path / "ca.pem")})
        )

    assert "IP address mismatch" in str(error)


@pytest.mark.full
@pytest.mark.xdist_group("kafka")
async def test_an_unsupported_mechanism_is_reported(kafka: KafkaCluster) -> None:
    error = await connection_error(secure(kafka, mechanism="SCRAM-SHA-256"))
    assert "does not offer SCRAM-SHA-256; set 'mechanism'" in str(error)


@pytest.mark.full
@pytest.mark.xdist_group("kafka")
async def test_a_listener_with_another_protocol_is_reported(kafka: KafkaCluster) -> None:
    plain_listener = await connection_error(secure(kafka, hosts=kafka.addresses))
    assert "the TLS handshake failed" in str(plain_listener)
    assert "kafka://" in str(plain_listener)

    without_tls = await connection_error(secure(kafka, scheme="kafka", ca_file=None))
    assert "write kafkas://" in str(without_tls)

    without_sasl = await connection_error(secure(kafka, scheme="kafka", ca_file=None, hosts=kafka.addresses))
    assert "the listener does not use SASL" in str(without_sasl)


async def test_a_closed_port_and_an_unknown_host_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "connection refused" in str(
        await connection_error(read_settings(f"kafkas://user:secret@{CLOSED_ADDRESS}", {}))
    )

    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror(socket.EAI_NONAME, "unknown name")))
    error = await connection_error(read_settings("kafkas://user:secret@no-such-host.invalid", {}))
    assert "cannot resolve the host name" in str(error)


async def test_an_unresponsive_server_is_reported_as_a_timeout() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        settings = read_settings(f"kafka://127.0.0.1:{listener.getsockname()[1]}?request_timeout_seconds=0.2", {})
        assert "connection timed out" in str(await connection_error(settings))


# --- before anything is connected -------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["ca_file", "cert_file", "key_file"])
@pytest.mark.xdist_group("kafka")
async def test_a_missing_file_is_reported_with_its_setting(kafka: KafkaCluster, name: str, tmp_path: Path) -> None:
    settings = secure(kafka, **{"cert_file": kafka.certificate_authority, name: tmp_path / "missing.pem"})
    with pytest.raises(ConfigurationError, match=rf"'{name}' must name .*missing\.pem': No such file") as caught:
        async with open_admin(settings):
            pass
    assert PASSWORD not in all_texts(caught.value)


@pytest.mark.xdist_group("kafka")
async def test_an_invalid_pem_file_is_reported_with_its_setting(kafka: KafkaCluster, tmp_path: Path) -> None:
    other = tmp_path / "other.pem"
    other.write_text("no certificate")
    with pytest.raises(ConfigurationError, match=r"'ca_file' must name certificates in PEM format"):
        secure(kafka, ca_file=other).connection()
    with pytest.raises(ConfigurationError, match=r"'cert_file' .*other\.pem.* do not hold a certificate and its key"):
        secure(kafka, cert_file=other).connection()


@pytest.mark.parametrize(
    "url",
    [
        "kafka://user:pass/word-of-mine@host:9092",
        "kafka://user:pass?word-of-mine@host:9092",
        "kafka://user:pass#word-of-mine@host:9092",
        "kafka://user:12#word-of-mine@host:9092",
        "kafka://user:12?word-of-mine@host:9092",
        "kafka://user:12/word-of-mine@host:9092",
    ],
)
async def test_a_password_that_breaks_the_url_is_not_shown(url: str) -> None:
    with pytest.raises(ConfigurationError, match="percent-encode") as caught:
        read_settings(url, {})
    assert "word-of-mine" not in str(caught.value)
    assert "pass" not in str(caught.value).replace("password", "")


@pytest.mark.parametrize(
    ("url", "section", "fault"),
    [
        ("kafka://host?ca_file=/a.pem", {}, "write kafkas://"),
        ("kafkas://host?key_file=k.pem", {}, "a client key requires its certificate"),
        ("kafka://user@host", {}, "the user has no password"),
        ("kafka://host", {"password": "hidden-one"}, "no user"),
        ("kafka://u:hidden-one@host:port", {}, "'host:port' is not a valid host:port"),
        ("kafka://u:hidden-one@host/topic", {}, "has no path ('/topic')"),
        ("kafka://u:hidden-one@host?partitions=none", {}, "partitions: "),
        ("kafka://host", {"username": "u", "password": ["hidden-one"]}, "password: "),
    ],
)
async def test_conflicting_settings_are_reported_without_the_password(
    url: str, section: dict[str, object], fault: str
) -> None:
    with pytest.raises(ReliamqError) as caught:
        read_settings(url, section)
    assert fault in str(caught.value)
    assert "hidden-one" not in all_texts(caught.value)
