"""TLS, passwords and permissions on the pair: what works, and how what does not is said."""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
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
    Delivery,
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
from tests.backends.redis.steps import LEASE, declare, drain, message, record_of, soon
from tests.backends.redis.test_settings import all_texts
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.redis import PASSWORD, USER, RedisServers

pytestmark = pytest.mark.anyio
WRONG = "wr0ng-password"


def secure(servers: RedisServers, **section: object) -> RedisSettings:
    return read_settings(servers.secure_url, {"ca_file": str(servers.certificate_authority), **section})


def plain(servers: RedisServers, *, user: str = USER, password: str = PASSWORD, rest: str = "") -> RedisSettings:
    port = servers.ports[servers.primary].plain
    return read_settings(f"redis://{user}:{quote(password, safe='')}@127.0.0.1:{port}{rest}", {})


async def refusal(
    settings: RedisSettings, kind: type[ReliamqError] = BrokerUnavailable
) -> BrokerUnavailable | ConfigurationError:
    """Return the error that both ways to connect raise.  kind: ConfigurationError if waiting does not help."""
    began = time.monotonic()
    with pytest.raises(kind) as of_publisher:
        async with open_publisher(settings):
            pass
    with pytest.raises(kind):
        async with open_storage(settings):
            pass
    assert time.monotonic() - began < 8
    assert isinstance(of_publisher.value, BrokerUnavailable | ConfigurationError)
    return of_publisher.value


@pytest.fixture
def log(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    """The log of all modules."""
    caplog.set_level(logging.DEBUG)
    return caplog


# --- encrypted ----------------------------------------------------------------------------------------------------


async def test_over_tls_all_works_and_no_log_shows_the_password(
    servers: RedisServers, topic: str, log: pytest.LogCaptureFixture
) -> None:
    settings = secure(servers)
    await work_through(settings, topic)
    assert PASSWORD not in log.text
    assert quote(PASSWORD, safe="") not in log.text


async def work_through(settings: RedisSettings, topic: str) -> None:
    """Do everything that reliamq does with a server."""
    async with open_publisher(settings) as publisher, open_dead_letters(settings) as dead_letters:
        batch = [message(topic, f"{number}", f"key {number}") for number in range(20)]
        assert {type(one) for one in await publisher.send(batch, deadline=soon(10))} == {Confirmation}
        async with open_subscription(settings, topic, "g", LEASE) as member:
            (first, *_) = await member.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=20))
            assert not await member.settle([Retry(first, timedelta(hours=1), keep_order=False)])
        assert len(await drain(settings, topic, 19)) == 19
        await dead_letters.add([record_of(topic, "dead")], deadline=soon(10))
        assert await dead_letters.remove(await dead_letters.find(topic=topic)) == 1


async def test_an_unknown_authority_is_said_with_the_setting(servers: RedisServers, tmp_path: Path) -> None:
    other = authority(tmp_path)
    error = await refusal(secure(servers, ca_file=other))
    assert f"certificate is not accepted by '{other}'" in str(error)
    assert "set 'ca_file'" in str(error)
    assert PASSWORD not in all_texts(error)

    error = await refusal(read_settings(servers.secure_url, {}))
    assert "certificate is not accepted by the system's authorities" in str(error)


def authority(folder: Path) -> str:
    """That has signed nothing."""
    trustme.CA().cert_pem.write_to_path(folder / "other.pem")
    return str(folder / "other.pem")


async def test_who_names_an_authority_trusts_no_other(
    servers: RedisServers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not the system's besides."""
    monkeypatch.setenv("SSL_CERT_FILE", str(servers.certificate_authority))  # this is the system's
    async with open_storage(read_settings(servers.secure_url, {})):
        pass
    assert "certificate is not accepted by" in str(await refusal(secure(servers, ca_file=authority(tmp_path))))


async def test_a_certificate_for_another_host_is_said(servers: RedisServers) -> None:
    url = servers.secure_url.replace("127.0.0.1", "127.1")  # the same, and not a name that the certificate has
    error = await refusal(read_settings(url, {"ca_file": str(servers.certificate_authority)}))
    assert "its certificate is not accepted" in str(error)
    assert "not valid for '127.1'" in str(error)


async def test_the_wrong_port_is_said(servers: RedisServers) -> None:
    tls_on_plain = read_settings(servers.url.replace("://", "s://"), {"request_timeout_seconds": 1})
    assert "write redis://" in str(await refusal(tls_on_plain))

    plain_on_tls = read_settings(servers.secure_url.replace("s://", "://"), {"request_timeout_seconds": 1})
    assert "write rediss://" in str(await refusal(plain_on_tls))


async def test_a_missing_file_is_named_before_anything_is_connected(servers: RedisServers, tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"'ca_file' must name .*missing\.pem': No such file") as caught:
        async with open_publisher(secure(servers, ca_file=str(tmp_path / "missing.pem"))):
            pass
    assert PASSWORD not in all_texts(caught.value)


# --- who is there -------------------------------------------------------------------------------------------------


async def test_a_wrong_password_is_said_and_not_shown(servers: RedisServers, log: pytest.LogCaptureFixture) -> None:
    encrypted = read_settings(
        servers.secure_url.replace(quote(PASSWORD, safe=""), WRONG), {"ca_file": str(servers.certificate_authority)}
    )
    for settings in (plain(servers, password=WRONG), encrypted):
        error = await refusal(settings, ConfigurationError)
        assert f"authentication failed for user '{USER}': wrong user name or password" in str(error)
        assert WRONG not in all_texts(error) + log.text


async def test_sentinels_and_nodes_of_a_cluster_that_refuse_a_password_say_so_each(
    servers: RedisServers, log: pytest.LogCaptureFixture
) -> None:
    wrong = quote(PASSWORD, safe=""), WRONG
    error = await refusal(read_settings(servers.cluster_url.replace(*wrong), {}), ConfigurationError)
    assert str(error).count(f"authentication failed for user '{USER}': wrong user name or password") == 3
    for settings in (
        read_settings(servers.sentinel_url.replace(*wrong), {}),
        read_settings(servers.sentinel_url, {"sentinel_username": USER, "sentinel_password": WRONG}),
    ):
        error = await refusal(settings, ConfigurationError)
        assert str(error).count("set 'sentinel_username' and 'sentinel_password'") == 3
    assert WRONG not in all_texts(error) + log.text
    assert PASSWORD not in all_texts(error) + log.text


async def test_sentinels_may_ask_for_another_password_than_the_servers(servers: RedisServers) -> None:
    wrong = servers.sentinel_url.replace(quote(PASSWORD, safe=""), WRONG)
    settings = read_settings(wrong, {"sentinel_username": USER, "sentinel_password": PASSWORD})
    error = await refusal(settings, ConfigurationError)
    assert f"authentication failed for user '{USER}': wrong user name or password" in str(error), (
        "the primary, which they have told"
    )


async def test_nobody_there_and_no_such_host_are_said() -> None:
    assert f"{CLOSED_ADDRESS}: connection refused" in str(await refusal(read_settings(f"redis://{CLOSED_ADDRESS}", {})))
    error = await refusal(read_settings(f"redis+cluster://{CLOSED_ADDRESS},no-such-host.invalid:2", {}))
    assert f"{CLOSED_ADDRESS}: connection refused" in str(error)
    assert "no-such-host.invalid:2: the host name cannot be resolved" in str(error)


async def test_a_url_that_takes_a_server_for_another_kind_is_said(servers: RedisServers) -> None:
    cases = {
        plain(servers, rest="/99").url: "the server has no database 99",
        servers.url.replace("://", "+cluster://"): "the server is not a Cluster node; write redis://",
        servers.url.replace("://", "+sentinel://") + "/x": "the server is not a Sentinel; write redis://",
        servers.sentinel_url + "x": "the Sentinel does not monitor a primary named 'reliamqx'",
    }
    for url, fault in cases.items():
        assert fault in str(await refusal(read_settings(url, {}), ConfigurationError))


async def test_a_node_of_a_cluster_that_is_asked_for_anothers_key_says_how_to_write_the_url(
    servers: RedisServers,
) -> None:
    ports = [servers.ports[node].plain for node in servers.cluster_nodes[:2]]
    for port in ports:
        settings = read_settings(servers.url.replace(str(servers.ports[servers.primary].plain), str(port)), {})
        with pytest.raises(ConfigurationError, match=r"the server is a Cluster node; write redis\+cluster://"):
            for _ in range(50):
                await declare(settings, "g")


async def test_a_server_that_never_answers_is_given_up_by_the_time_that_is_set() -> None:
    async def ignore(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    server = await asyncio.start_server(ignore, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server:
        settings = read_settings(f"redis://127.0.0.1:{port}?request_timeout_seconds=1", {})
        assert "the connection timed out" in str(await refusal(settings))


async def test_a_topic_whose_name_another_program_uses_is_refused_at_once(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    """The key of this topic is the first stream of another one."""
    async with open_storage(settings) as storage:
        with pytest.raises(ConfigurationError, match="a key of that name exists with a different type"):
            await storage.declare([TopicSpec(f"{topic}/0", ())])


# --- what a user may do -------------------------------------------------------------------------------------------

Permit = Callable[..., None]


@contextmanager
def limited(servers: RedisServers, *rules: str) -> Iterator[tuple[RedisSettings, Permit]]:
    """Make a user of the pair with these permissions, and a function that gives it others."""
    name, password = f"limited-{uuid.uuid4().hex}", uuid.uuid4().hex
    with servers.client(servers.primary) as primary:

        def permit(*more: str) -> None:
            primary.execute_command("ACL SETUSER", name, *more)

        permit("on", f">{password}", *rules)
        try:
            yield plain(servers, user=name, password=password), permit
        finally:
            primary.execute_command("ACL DELUSER", name)


def refused(settings: RedisSettings, outcome: Outcome) -> None:
    assert isinstance(outcome, Rejection)
    assert outcome.reason is RejectionReason.REFUSED
    assert f"user '{settings.username}' lacks a permission: " in outcome.detail
    assert "ACL SETUSER" in outcome.detail


@pytest.mark.parametrize("which", ["nothing of it", "its facts alone"])
async def test_a_topic_that_the_user_may_not_write_to_is_refused_and_takes_no_caller_along(
    servers: RedisServers, settings: RedisSettings, topic: str, which: str, log: pytest.LogCaptureFixture
) -> None:
    """P2"""
    closed = await declare(settings, "g")
    facts = [f"~reliamq:{{{closed}}}*"] if which == "its facts alone" else []
    with limited(servers, "+@all", f"~reliamq:{{{topic}*", *facts) as (theirs, permit):
        async with open_publisher(theirs) as publisher:
            batch = [message(closed, "no"), message(topic, "yes"), message(closed, "no", "another key")]
            first, second, third = await publisher.send(batch, deadline=soon(10))
            refused(theirs, first)
            refused(theirs, third)
            assert isinstance(second, Confirmation)

            permit("~*")
            (after,) = await publisher.send([message(closed, "after")], deadline=soon(10))
            assert isinstance(after, Confirmation)
        assert theirs.password is not None
        assert theirs.password.get_secret_value() not in log.text

    assert [one.body for one in await drain(settings, closed, 1)] == [b"after"]


async def test_a_user_who_may_add_to_no_stream_is_refused(servers: RedisServers, topic: str) -> None:
    """P2: the right is missing for a command in the script."""
    with limited(servers, "+@all", "~*") as (theirs, permit):
        async with open_publisher(theirs) as publisher:
            permit("-xadd")
            (outcome,) = await publisher.send([message(topic, "no")], deadline=soon(10))
    refused(theirs, outcome)


async def test_who_may_not_wait_for_replicas_is_refused_before_anything_is_stored(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    """P2: else each message would be stored again and again, in doubt each time."""
    wait = "-waitaof" if servers.name == "valkey" else "-wait"
    with limited(servers, "+@all", "~*", wait) as (theirs, _):
        with pytest.raises(NotPermitted, match=f"has no permissions to run the '{wait[1:]}' command"):
            async with open_publisher(theirs):
                pass
        async with open_dead_letters(theirs) as dead_letters:
            (outcome,) = await dead_letters.add([record_of(topic, "no")], deadline=soon(10))
            refused(theirs, outcome)

    async with open_dead_letters(settings) as dead_letters:
        assert list(await dead_letters.find(topic=topic)) == []


@pytest.mark.parametrize("which", ["nothing of it", "all but its lanes"])
async def test_a_worker_that_may_not_read_a_topic_says_so_and_does_not_spin(
    servers: RedisServers, settings: RedisSettings, topic: str, which: str, log: pytest.LogCaptureFixture
) -> None:
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, "one")], deadline=soon(10))
    keys = f"~reliamq:{{{topic}}}*" if which == "all but its lanes" else "~nothing"
    with limited(servers, "+@all", keys) as (theirs, permit):
        async with open_subscription(theirs, topic, "g", LEASE) as member:
            told = await ask_for(2, lambda: member.receive(1, max_bytes=1, wait=timedelta(seconds=1)))
            assert all(f"user '{theirs.username}' lacks a permission: " in str(error) for error in told)
            # Repeated failures are logged at debug level.
            failures = [record for record in log.records if record.name.startswith("reliamq")]
            assert 0 < len(told) <= len(failures) < 30
            assert any(record.levelno >= logging.WARNING for record in failures)

            permit("~*")
            came: Sequence[Delivery] = ()
            with anyio.fail_after(20):
                while not came:
                    with suppress(BrokerUnavailable):
                        came = await member.receive(1, max_bytes=1 << 20, wait=timedelta(seconds=1))
            assert [one.message.body for one in came] == [b"one"]


async def ask_for(seconds: float, ask: Callable[[], Awaitable[object]]) -> list[BrokerUnavailable]:
    """Ask again and again for so long, and at least until the first error. Return the errors."""
    told: list[BrokerUnavailable] = []
    ends = time.monotonic() + seconds
    while time.monotonic() < ends or not told:
        try:
            await ask()
        except BrokerUnavailable as error:
            told.append(error)
    return told
