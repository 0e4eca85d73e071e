"""TLS, authentication and key permissions, and the error messages for each."""

from __future__ import annotations

import asyncio
import logging
import socket
import time
import uuid
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from urllib.parse import quote

import anyio
import pytest
import trustme

from reliamq.spi import (
    BrokerUnavailable,
    ConfigurationError,
    Confirmation,
    NotPermitted,
    Outcome,
    Rejection,
    RejectionReason,
    ReliamqError,
    Retry,
    TopicSpec,
)
from reliamq_redis.catalog.dead_letters import open_dead_letters
from reliamq_redis.consuming.subscription import open_subscription
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import RedisSettings, read_settings
from reliamq_redis.storage.storage import open_storage
from tests.backends.redis.helpers import LEASE, deadline_in, declare, drain, make_message, receive, record_of
from tests.backends.redis.test_settings import all_texts
from tests.backends.redis.versions import on_every_version, on_redis_and_valkey
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.redis import PASSWORD, USER, RedisServers
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = pytest.mark.anyio
WRONG = "wr0ng-password"


def secure(servers: RedisServers, **section: object) -> RedisSettings:
    return read_settings(servers.secure_url, {"ca_file": str(servers.certificate_authority), **section})


def plain(servers: RedisServers, *, user: str = USER, password: str = PASSWORD, rest: str = "") -> RedisSettings:
    port = servers.ports[servers.primary].plain
    return read_settings(f"redis://{user}:{quote(password, safe='')}@127.0.0.1:{port}{rest}", {})


async def connection_error(
    settings: RedisSettings, kind: type[ReliamqError] = BrokerUnavailable
) -> BrokerUnavailable | ConfigurationError:
    """Check that the publisher and the storage both fail to connect, and return the publisher's error."""
    with anyio.fail_after(TIMEOUT_SECONDS), pytest.raises(kind) as raised:
        async with open_publisher(settings):
            pass
    with anyio.fail_after(TIMEOUT_SECONDS), pytest.raises(kind):
        async with open_storage(settings):
            pass
    assert isinstance(raised.value, BrokerUnavailable | ConfigurationError)
    return raised.value


@pytest.fixture
def log(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    """The log of all modules."""
    caplog.set_level(logging.DEBUG)
    return caplog


# --- TLS ------------------------------------------------------------------------------------------------------------


@pytest.mark.full
@on_redis_and_valkey
async def test_all_operations_work_over_tls_and_the_password_is_not_logged(
    servers: RedisServers, topic: str, log: pytest.LogCaptureFixture
) -> None:
    settings = secure(servers)
    await run_all_operations(settings, topic)
    assert PASSWORD not in log.text
    assert quote(PASSWORD, safe="") not in log.text


async def run_all_operations(settings: RedisSettings, topic: str) -> None:
    """Do everything that reliamq does with a server."""
    async with open_publisher(settings) as publisher, open_dead_letters(settings) as dead_letters:
        batch = [make_message(topic, f"{number}", f"key {number}") for number in range(20)]
        assert {type(outcome) for outcome in await publisher.send(batch, deadline=deadline_in(TIMEOUT_SECONDS))} == {
            Confirmation
        }
        async with open_subscription(settings, topic, "g", LEASE) as consumer:
            (first, *_) = await consumer.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=20))
            assert not await consumer.settle([Retry(first, timedelta(hours=1), keep_order=False)])
        assert len(await drain(settings, topic, 19)) == 19
        await dead_letters.add([record_of(topic, "dead")], deadline=deadline_in(TIMEOUT_SECONDS))
        assert await dead_letters.remove(await dead_letters.find(topic=topic)) == 1


@pytest.mark.full
async def test_the_error_for_an_unknown_ca_names_the_setting(servers: RedisServers, tmp_path: Path) -> None:
    other = unrelated_ca(tmp_path)
    error = await connection_error(secure(servers, ca_file=other))
    assert f"certificate is not accepted by '{other}'" in str(error)
    assert "set 'ca_file'" in str(error)
    assert PASSWORD not in all_texts(error)

    error = await connection_error(read_settings(servers.secure_url, {}))
    assert "certificate is not accepted by the system's authorities" in str(error)


def unrelated_ca(folder: Path) -> str:
    """Return the file of a CA that has signed no certificate."""
    trustme.CA().cert_pem.write_to_path(folder / "other.pem")
    return str(folder / "other.pem")


@pytest.mark.full
async def test_ca_file_replaces_the_system_trust_store(
    servers: RedisServers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(servers.certificate_authority))  # the system's trust store
    async with open_storage(read_settings(servers.secure_url, {})):
        pass
    assert "certificate is not accepted by" in str(
        await connection_error(secure(servers, ca_file=unrelated_ca(tmp_path)))
    )


@pytest.mark.full
async def test_a_certificate_for_another_host_is_reported(servers: RedisServers) -> None:
    url = servers.secure_url.replace("127.0.0.1", "127.1")  # the same address, in a form that the certificate lacks
    error = await connection_error(read_settings(url, {"ca_file": str(servers.certificate_authority)}))
    assert "its certificate is not accepted" in str(error)
    assert "not valid for '127.1'" in str(error)


@pytest.mark.full
async def test_a_tls_mismatch_suggests_the_other_scheme(servers: RedisServers) -> None:
    tls_on_plain = read_settings(servers.url.replace("://", "s://"), {"request_timeout_seconds": 1})
    assert "write redis://" in str(await connection_error(tls_on_plain))

    plain_on_tls = read_settings(servers.secure_url.replace("s://", "://"), {"request_timeout_seconds": 1})
    assert "write rediss://" in str(await connection_error(plain_on_tls))


async def test_a_missing_ca_file_is_reported_before_connecting(tmp_path: Path) -> None:
    section = {"ca_file": str(tmp_path / "missing.pem"), "password": PASSWORD}
    with pytest.raises(ConfigurationError, match=r"'ca_file' must name .*missing\.pem': No such file") as caught:
        async with open_publisher(read_settings(f"rediss://{CLOSED_ADDRESS}", section)):
            pass
    assert PASSWORD not in all_texts(caught.value)


# --- Connecting and authenticating ----------------------------------------------------------------------------------


@pytest.mark.parametrize("url", ["url", *full("secure_url")])
async def test_a_wrong_password_is_reported_without_its_value(
    servers: RedisServers, log: pytest.LogCaptureFixture, url: str
) -> None:
    section = {"ca_file": str(servers.certificate_authority)} if url == "secure_url" else {}
    settings = read_settings(getattr(servers, url).replace(quote(PASSWORD, safe=""), WRONG), section)

    error = await connection_error(settings, ConfigurationError)

    assert f"authentication failed for user '{USER}': wrong user name or password" in str(error)
    assert WRONG not in all_texts(error) + log.text


@pytest.mark.full
async def test_a_wrong_password_is_reported_for_each_sentinel_and_cluster_node(
    servers: RedisServers, log: pytest.LogCaptureFixture
) -> None:
    wrong = quote(PASSWORD, safe=""), WRONG
    error = await connection_error(read_settings(servers.cluster_url.replace(*wrong), {}), ConfigurationError)
    assert str(error).count(f"authentication failed for user '{USER}': wrong user name or password") == 3
    for settings in (
        read_settings(servers.sentinel_url.replace(*wrong), {}),
        read_settings(servers.sentinel_url, {"sentinel_username": USER, "sentinel_password": WRONG}),
    ):
        error = await connection_error(settings, ConfigurationError)
        assert str(error).count("set 'sentinel_username' and 'sentinel_password'") == 3
    assert WRONG not in all_texts(error) + log.text
    assert PASSWORD not in all_texts(error) + log.text


@pytest.mark.full
async def test_sentinels_can_have_separate_credentials(servers: RedisServers) -> None:
    wrong = servers.sentinel_url.replace(quote(PASSWORD, safe=""), WRONG)
    settings = read_settings(wrong, {"sentinel_username": USER, "sentinel_password": PASSWORD})
    error = await connection_error(settings, ConfigurationError)
    assert f"authentication failed for user '{USER}': wrong user name or password" in str(error), (
        "the error is from the primary, so the Sentinels accepted their password"
    )


async def test_a_refused_connection_and_an_unknown_host_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = socket.getaddrinfo

    def resolve_only_loopback(host, *arguments, **options):
        if host != "127.0.0.1":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_only_loopback)

    assert f"{CLOSED_ADDRESS}: connection refused" in str(
        await connection_error(read_settings(f"redis://{CLOSED_ADDRESS}", {}))
    )
    error = await connection_error(read_settings(f"redis+cluster://{CLOSED_ADDRESS},no-such-host.invalid:2", {}))
    assert f"{CLOSED_ADDRESS}: connection refused" in str(error)
    assert "no-such-host.invalid:2: the host name cannot be resolved" in str(error)


@pytest.mark.full
@on_redis_and_valkey
async def test_a_url_that_does_not_match_the_deployment_is_reported(servers: RedisServers) -> None:
    cases = {
        plain(servers, rest="/99").url: "the server has no database 99",
        servers.url.replace("://", "+cluster://"): "the server is not a Cluster node; write redis://",
        servers.url.replace("://", "+sentinel://") + "/x": "the server is not a Sentinel; write redis://",
        servers.sentinel_url + "x": "the Sentinel does not monitor a primary named 'reliamqx'",
    }
    for url, expected in cases.items():
        assert expected in str(await connection_error(read_settings(url, {}), ConfigurationError))


@pytest.mark.full
async def test_a_standalone_url_for_a_cluster_node_suggests_the_cluster_scheme(
    servers: RedisServers,
) -> None:
    ports = [servers.ports[node].plain for node in servers.cluster_nodes[:2]]
    for port in ports:
        settings = read_settings(servers.url.replace(str(servers.ports[servers.primary].plain), str(port)), {})
        with pytest.raises(ConfigurationError, match=r"the server is a Cluster node; write redis\+cluster://"):
            for _ in range(50):
                await declare(settings, "g")


async def test_connecting_to_a_silent_server_times_out() -> None:
    async def ignore(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    server = await asyncio.start_server(ignore, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server:
        settings = read_settings(f"redis://127.0.0.1:{port}?request_timeout_seconds=0.3", {})
        assert "the connection timed out" in str(await connection_error(settings))


async def test_a_topic_whose_key_has_another_type_is_refused(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    """The key of this topic is the first stream of another one."""
    async with open_storage(settings) as storage:
        with pytest.raises(ConfigurationError, match="a key of that name exists with a different type"):
            await storage.declare([TopicSpec(f"{topic}/0", ())])


# --- Permissions ----------------------------------------------------------------------------------------------------

Permit = Callable[..., None]


@contextmanager
def restricted_user(servers: RedisServers, *rules: str) -> Iterator[tuple[RedisSettings, Permit]]:
    """Yield the settings of a user with these ACL rules, and a function that adds rules."""
    name = f"limited-{uuid.uuid4().hex}"
    password = uuid.uuid4().hex
    with servers.client(servers.primary) as primary:

        def permit(*more: str) -> None:
            primary.execute_command("ACL SETUSER", name, *more)

        permit("on", f">{password}", *rules)
        try:
            yield plain(servers, user=name, password=password), permit
        finally:
            primary.execute_command("ACL DELUSER", name)


def assert_denied(settings: RedisSettings, outcome: Outcome) -> None:
    assert isinstance(outcome, Rejection)
    assert outcome.reason is RejectionReason.REFUSED
    assert f"user '{settings.username}' lacks a permission: " in outcome.detail
    assert "ACL SETUSER" in outcome.detail


@pytest.mark.parametrize("allowed", ["no keys", "only metadata"])
async def test_messages_for_a_forbidden_topic_are_rejected_and_the_rest_of_the_batch_is_stored(
    servers: RedisServers, settings: RedisSettings, topic: str, allowed: str, log: pytest.LogCaptureFixture
) -> None:
    """P2"""
    forbidden = await declare(settings, "g")
    metadata = [f"~reliamq:{{{forbidden}}}*"] if allowed == "only metadata" else []
    with restricted_user(servers, "+@all", f"~reliamq:{{{topic}*", *metadata) as (restricted, permit):
        async with open_publisher(restricted) as publisher:
            batch = [
                make_message(forbidden, "no"),
                make_message(topic, "yes"),
                make_message(forbidden, "no", "another key"),
            ]
            first, second, third = await publisher.send(batch, deadline=deadline_in(TIMEOUT_SECONDS))
            assert_denied(restricted, first)
            assert_denied(restricted, third)
            assert isinstance(second, Confirmation)

            permit("~*")
            (after,) = await publisher.send([make_message(forbidden, "after")], deadline=deadline_in(TIMEOUT_SECONDS))
            assert isinstance(after, Confirmation)
        assert restricted.password is not None
        assert restricted.password.get_secret_value() not in log.text

    assert [message.body for message in await drain(settings, forbidden, 1)] == [b"after"]


@on_every_version
async def test_a_message_is_rejected_without_permission_for_xadd(servers: RedisServers, topic: str) -> None:
    """P2: the permission is missing for a command inside the script."""
    with restricted_user(servers, "+@all", "~*") as (restricted, permit):
        async with open_publisher(restricted) as publisher:
            permit("-xadd")
            (outcome,) = await publisher.send([make_message(topic, "no")], deadline=deadline_in(TIMEOUT_SECONDS))
    assert_denied(restricted, outcome)


@on_every_version
async def test_nothing_is_stored_without_permission_to_wait_for_replicas(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    """P2: otherwise every attempt would be in doubt, and every retry would store a duplicate."""
    wait = "-waitaof" if servers.has_waitaof else "-wait"
    with restricted_user(servers, "+@all", "~*", wait) as (restricted, _):
        with pytest.raises(NotPermitted, match=f"has no permissions to run the '{wait[1:]}' command"):
            async with open_publisher(restricted):
                pass
        async with open_dead_letters(restricted) as dead_letters:
            (outcome,) = await dead_letters.add([record_of(topic, "no")], deadline=deadline_in(TIMEOUT_SECONDS))
            assert_denied(restricted, outcome)

    async with open_dead_letters(settings) as dead_letters:
        assert list(await dead_letters.find(topic=topic)) == []


@pytest.mark.parametrize("allowed", ["no keys", "only metadata"])
@pytest.mark.full
async def test_a_consumer_without_read_permission_reports_it_and_backs_off(
    servers: RedisServers, settings: RedisSettings, topic: str, allowed: str, log: pytest.LogCaptureFixture
) -> None:
    async with open_publisher(settings) as publisher:
        await publisher.send([make_message(topic, "one")], deadline=deadline_in(TIMEOUT_SECONDS))
    keys = f"~reliamq:{{{topic}}}*" if allowed == "only metadata" else "~nothing"
    with restricted_user(servers, "+@all", keys) as (restricted, permit):
        async with open_subscription(restricted, topic, "g", LEASE) as consumer:
            errors = await collect_errors(2, lambda: consumer.receive(1, max_bytes=1, wait=timedelta(seconds=1)))
            assert all(f"user '{restricted.username}' lacks a permission: " in str(error) for error in errors)
            # Repeated failures are logged at debug level.
            failures = [record for record in log.records if record.name.startswith("reliamq")]
            assert 0 < len(errors) <= len(failures) < 30
            assert any(record.levelno >= logging.WARNING for record in failures)

            permit("~*")
            received = await receive(consumer, 1, retry=True)
            assert [delivery.message.body for delivery in received] == [b"one"]


async def collect_errors(seconds: float, call: Callable[[], Awaitable[object]]) -> list[BrokerUnavailable]:
    """Repeat a call for this long, and at least until the first error. Return the errors."""
    errors: list[BrokerUnavailable] = []
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline or not errors:
        try:
            await call()
        except BrokerUnavailable as error:
            errors.append(error)
    return errors
