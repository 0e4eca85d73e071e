"""Publishing to Redis (P1 to P6)."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import pytest
from redis.exceptions import ResponseError

from reliamq.spi import Confirmation, Durability, GroupSpec, InDoubt, Rejection, RejectionReason, TopicSpec
from reliamq_redis.catalog.names import TopicKeys, stream_of
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import Deployment, RedisSettings, read_settings
from reliamq_redis.storage.storage import open_storage
from reliamq_redis.wire.connections import _fsync_waits
from tests.backends.redis.helpers import (
    REPLY_MARGIN_SECONDS,
    bodies,
    deadline_in,
    declare,
    drain,
    make_message,
    outcome_of,
    outcomes_of,
    publishing,
)
from tests.backends.redis.versions import on_every_version, on_redis_and_valkey
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.process import ServerProcess
from tests.support.servers.proxy import Proxy
from tests.support.servers.redis import RedisServers
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


# --- Durability -----------------------------------------------------------------------------------------------------


@on_every_version
async def test_a_message_is_not_confirmed_until_the_replica_has_it(
    servers: RedisServers, settings: RedisSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P1: the outcome has the number of replicas, and the message is stored only once."""
    monkeypatch.setattr("reliamq_redis.publisher.REPLY_MARGIN_SECONDS", REPLY_MARGIN_SECONDS)
    async with open_publisher(settings) as publisher:
        await publisher.send([make_message(topic, "before")], deadline=deadline_in(TIMEOUT_SECONDS))
        servers.replica.pause()
        try:
            (outcome,) = await publisher.send(
                [make_message(topic, "during")], deadline=deadline_in(REPLY_MARGIN_SECONDS + 0.3)
            )
            assert isinstance(outcome, InDoubt)
            assert "0 of 1 replicas" in outcome.detail
        finally:
            servers.replica.resume()
        (after,) = await publisher.send([make_message(topic, "after")], deadline=deadline_in(TIMEOUT_SECONDS))
        assert isinstance(after, Confirmation)

    assert bodies(await drain(settings, topic, 3)) == {b"before": 1, b"during": 1, b"after": 1}


@on_every_version
async def test_retries_store_no_duplicates_while_the_replica_is_unavailable(
    servers: RedisServers, settings: RedisSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P1 P2: an outbox retries a message until it is confirmed, which would fill the server."""
    monkeypatch.setattr("reliamq_redis.publisher.REPLY_MARGIN_SECONDS", REPLY_MARGIN_SECONDS)
    message = make_message(topic, "one")
    async with open_publisher(settings) as publisher:
        servers.replica.pause()
        try:
            outcomes = [
                (await publisher.send([message], deadline=deadline_in(REPLY_MARGIN_SECONDS + 0.3)))[0] for _ in range(3)
            ]
            in_doubt, *rejected = outcomes
            assert isinstance(in_doubt, InDoubt)
            assert "replicas" in in_doubt.detail
            assert [outcome.reason for outcome in rejected] == [RejectionReason.UNAVAILABLE] * 2
        finally:
            servers.replica.resume()
        (after,) = await publisher.send([message], deadline=deadline_in(TIMEOUT_SECONDS))
        assert isinstance(after, Confirmation)

    assert bodies(await drain(settings, topic, 2)) == {b"one": 2}


@pytest.mark.full
async def test_a_replica_that_recovers_before_the_deadline_confirms_without_a_retry(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    """P1"""
    short_timeout = settings.model_copy(update={"request_timeout_seconds": 2})
    servers.replica.pause()
    try:
        async with publishing(short_timeout) as publisher:
            waiting = asyncio.create_task(outcomes_of(publisher, [make_message(topic, f"{n}") for n in range(20)]))
            await asyncio.sleep(3)  # longer than the request timeout
            servers.replica.resume()
            assert set(await waiting) == {"confirmed"}
    finally:
        servers.replica.resume()

    assert len(await drain(settings, topic, 20)) == 20


@on_redis_and_valkey
async def test_a_busy_replica_is_asked_again_after_its_fsync(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    """Otherwise the confirmation waits for the replica's periodic report, which takes up to a second."""
    sends = 3
    async with open_publisher(settings) as publisher:
        await publisher.send([make_message(topic, "before")], deadline=deadline_in(TIMEOUT_SECONDS))
        with servers.client(servers.primary) as primary, servers.client(servers.replica) as replica:
            replica.config_resetstat()
            for _ in range(sends):
                servers.replica.pause()  # it then reads the write together with the request for an acknowledgement
                try:
                    message = make_message(topic, "during")
                    sending = asyncio.create_task(publisher.send([message], deadline=deadline_in(TIMEOUT_SECONDS)))
                    await eventually(lambda: any(client["flags"] == "b" for client in primary.client_list()))
                finally:
                    servers.replica.resume()
                assert [type(outcome) for outcome in await sending] == [Confirmation]

            assert replica.info("commandstats")["cmdstat_replconf"]["calls"] > sends


@pytest.mark.parametrize("milliseconds", [1, 150, 999, 1000, 5000])
def test_consecutive_waits_end_no_later_than_a_single_one(milliseconds: int) -> None:
    """P2: the server notices each timeout up to 100 ms late. After a late reply, a retry would store a duplicate."""
    timeouts = [command[-1] for command in _fsync_waits(1, milliseconds)]

    assert min(timeouts) > 0  # 0 would never expire
    assert sum(timeout + 100 for timeout in timeouts) <= milliseconds + 100


@pytest.mark.full
@on_every_version
async def test_a_primary_that_becomes_a_replica_ends_the_wait_for_its_replicas(
    breakable: RedisServers, settings: RedisSettings, topic: str
) -> None:
    """P2: the new primary may confirm a retry, so the wait must not use up the deadline."""
    deadline = deadline_in(3600)
    breakable.replica.pause()
    try:
        async with open_publisher(settings) as publisher:
            sending = asyncio.create_task(publisher.send([make_message(topic, "x")], deadline=deadline))
            with breakable.client(breakable.primary) as primary:
                await eventually(lambda: any(client["flags"] == "b" for client in primary.client_list()))
                try:
                    primary.replicaof(*CLOSED_ADDRESS.split(":"))
                    (outcome,) = await asyncio.wait_for(sending, TIMEOUT_SECONDS)
                finally:
                    primary.replicaof("NO", "ONE")
    finally:
        breakable.replica.resume()

    assert isinstance(outcome, InDoubt)


@on_every_version
async def test_an_fsynced_topic_does_not_wait_for_the_replica(servers: RedisServers, settings: RedisSettings) -> None:
    topic = await declare(settings, "g", durability=Durability.FSYNCED)
    servers.replica.pause()
    try:
        async with publishing(settings) as publisher:
            assert await outcome_of(publisher, make_message(topic, "one")) == "confirmed"
    finally:
        servers.replica.resume()


@on_every_version
async def test_confirmed_messages_survive_a_kill_of_both_servers(
    breakable: RedisServers, settings: RedisSettings, topic: str
) -> None:
    """P1"""
    await confirm_and_kill(breakable, settings, topic, count=500)


async def confirm_and_kill(servers: RedisServers, settings: RedisSettings, topic: str, *, count: int) -> None:
    """Kill the primary and its replica right after the last confirmation, and check that no message is lost."""
    async with publishing(settings) as publisher:
        messages = [make_message(topic, f"{number}", f"key {number % 50}") for number in range(count)]
        assert set(await outcomes_of(publisher, messages)) == {"confirmed"}
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda server: server.kill(), [servers.primary, servers.replica]))
    servers.start()
    assert set(bodies(await drain(settings, topic, count))) == {f"{number}".encode() for number in range(count)}


# --- Finding the primary --------------------------------------------------------------------------------------------


@pytest.fixture
def behind_sentinel(breakable: RedisServers, settings: RedisSettings) -> Iterator[RedisSettings]:
    """Settings with a primary name that the Sentinel knows only after `monitor` is called."""
    name = f"test-{uuid.uuid4()}"
    address = f"127.0.0.1:{breakable.ports[breakable.sentinels[0]].plain}"
    found = {"deployment": Deployment.SENTINEL, "servers": (address,), "primary": name, "request_timeout_seconds": 1.0}
    yield settings.model_copy(update=found)
    with breakable.client(breakable.sentinels[0]) as sentinel:
        sentinel.execute_command("SENTINEL REMOVE", name)


def monitor(servers: RedisServers, name: str | None, server: ServerProcess) -> None:
    """Make the Sentinel report this server as the primary, as after a failover."""
    with servers.client(servers.sentinels[0]) as sentinel:
        with suppress(ResponseError):
            sentinel.execute_command("SENTINEL REMOVE", name)
        # The quorum cannot be reached, so the Sentinel never starts a failover
        sentinel.execute_command("SENTINEL MONITOR", name, "127.0.0.1", servers.ports[server].plain, 9)


@pytest.mark.parametrize("min_replicas", [0, 1], ids=["waiting", "rejecting"])
@pytest.mark.full
async def test_a_publisher_leaves_an_isolated_primary_when_sentinel_reports_another(
    breakable: RedisServers, behind_sentinel: RedisSettings, min_replicas: int
) -> None:
    """P1 P2: the old primary is still reachable, and does not know that it was replaced."""
    name = behind_sentinel.primary
    monitor(breakable, name, breakable.primary)
    long_timeout = behind_sentinel.model_copy(update={"request_timeout_seconds": 30})  # for steps that are not retried
    topic = await declare(long_timeout, "g")
    async with publishing(behind_sentinel) as publisher:
        assert await outcome_of(publisher, make_message(topic, "before")) == "confirmed"
        with breakable.client(breakable.primary) as old:
            old.config_set("min-replicas-to-write", min_replicas)
            breakable.replica.kill()
            try:
                monitor(breakable, name, breakable.current_primary())
                await declare_again(long_timeout, topic)
                assert await outcome_of(publisher, make_message(topic, "after")) == "confirmed"
            finally:
                old.config_set("min-replicas-to-write", 0)
    assert set(bodies(await drain(long_timeout, topic, 1))) == {b"after"}


# --- Rejections -----------------------------------------------------------------------------------------------------


async def test_each_of_a_thousand_callers_gets_its_own_outcome(settings: RedisSettings, topic: str) -> None:
    """P2 P3: every third message is unroutable, and several share an id."""
    without_groups = await declare(settings)
    messages = [
        make_message(without_groups if n % 3 == 0 else topic, f"{n}", f"key {n}", id=f"id {n // 7}")
        for n in range(1000)
    ]
    async with publishing(settings) as publisher:
        outcomes = await outcomes_of(publisher, messages)

    assert outcomes == ["Unroutable" if n % 3 == 0 else "confirmed" for n in range(1000)]
    assert len(await drain(settings, topic, 666)) == 666


@on_every_version
async def test_a_full_server_rejects_messages_until_memory_is_available(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    with servers.client(servers.primary) as primary:
        primary.config_set("maxmemory", 1)
        try:
            async with open_publisher(settings) as publisher:
                (outcome,) = await publisher.send([make_message(topic, "x")], deadline=deadline_in(TIMEOUT_SECONDS))
                assert isinstance(outcome, Rejection)
                assert outcome.reason is RejectionReason.STORAGE_FULL
                primary.config_set("maxmemory", "0")
                (outcome,) = await publisher.send([make_message(topic, "x")], deadline=deadline_in(TIMEOUT_SECONDS))
                assert isinstance(outcome, Confirmation)
        finally:
            primary.config_set("maxmemory", "0")


@on_every_version
async def test_a_replica_rejects_and_stores_nothing(servers: RedisServers, settings: RedisSettings, topic: str) -> None:
    """P2: the message is certainly not stored."""
    port = servers.ports[servers.replica].plain
    async with open_publisher(settings.model_copy(update={"servers": (f"127.0.0.1:{port}",)})) as publisher:
        (outcome,) = await publisher.send([make_message(topic, "x")], deadline=deadline_in(TIMEOUT_SECONDS))

    assert isinstance(outcome, Rejection)
    assert outcome.reason is RejectionReason.UNAVAILABLE


@on_every_version
async def test_min_replicas_to_write_causes_a_rejection(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    """P2: `min-replicas-to-write` refuses before anything is written."""
    with servers.client(servers.primary) as primary:
        primary.config_set("min-replicas-to-write", "2")
        try:
            async with open_publisher(settings) as publisher:
                (outcome,) = await publisher.send([make_message(topic, "x")], deadline=deadline_in(TIMEOUT_SECONDS))
        finally:
            primary.config_set("min-replicas-to-write", "0")

    assert isinstance(outcome, Rejection)
    assert outcome.reason is RejectionReason.UNAVAILABLE
    assert not await drain(settings, topic, 0)


async def test_publishing_does_not_recreate_a_deleted_stream(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    """P3: a stream without groups has no consumers."""
    async with open_publisher(settings) as publisher:
        await publisher.send([make_message(topic, "before")], deadline=deadline_in(TIMEOUT_SECONDS))
        with servers.client(servers.primary) as primary:
            streams = [stream_of(topic, partition) for partition in range(settings.lanes)]
            primary.delete(*streams)
            (outcome,) = await publisher.send([make_message(topic, "after")], deadline=deadline_in(TIMEOUT_SECONDS))
            assert primary.exists(*streams) == 0

    assert isinstance(outcome, Rejection)
    assert outcome.reason is RejectionReason.UNROUTABLE


@pytest.mark.parametrize(
    ("name", "value"), [("surrogate", "\ud800"), ("many", "")], ids=["no UTF-8", "too many headers"]
)
async def test_an_invalid_message_is_rejected_and_the_rest_of_its_batch_is_stored(
    settings: RedisSettings, topic: str, name: str, value: str
) -> None:
    """P2 P6"""
    headers = {name: value} if value else {f"{name} {number}": "" for number in range(5_000)}
    async with open_publisher(settings) as publisher:
        wrong = make_message(topic, "wrong", headers=headers)
        good, bad, also = await publisher.send(
            [make_message(topic, "good"), wrong, make_message(topic, "also")], deadline=deadline_in(TIMEOUT_SECONDS)
        )

    assert isinstance(bad, Rejection)
    assert bad.reason is RejectionReason.INVALID
    assert [type(outcome) for outcome in (good, also)] == [Confirmation] * 2


async def test_a_message_above_the_size_limit_of_its_topic_is_rejected(settings: RedisSettings, topic: str) -> None:
    """P6"""
    async with open_publisher(settings) as publisher:
        large = make_message(topic, "x" * 2_000_000)
        (outcome,) = await publisher.send([large], deadline=deadline_in(TIMEOUT_SECONDS))
        assert isinstance(outcome, Rejection)
        assert outcome.reason is RejectionReason.TOO_LARGE


# --- Connection failures --------------------------------------------------------------------------------------------


async def test_a_lost_reply_is_in_doubt_and_the_client_does_not_retry(
    servers: RedisServers, settings: RedisSettings, proxy: Proxy, topic: str
) -> None:
    """P4: by default, redis-py would repeat the command up to ten times."""
    message = make_message(topic, "one")
    streams = [stream_of(topic, partition) for partition in range(settings.lanes)]
    async with open_publisher(read_settings(servers.proxied_url, {"request_timeout_seconds": 60})) as publisher:
        await publisher.send([make_message(topic, "before")], deadline=deadline_in(TIMEOUT_SECONDS))
        proxy.drop("down")
        sending = asyncio.create_task(publisher.send([message], deadline=deadline_in(TIMEOUT_SECONDS)))
        with servers.client(servers.primary) as primary:
            await eventually(lambda: sum(map(primary.xlen, streams)) == 2)
        proxy.cut()
        proxy.heal()

        (outcome,) = await sending
        assert isinstance(outcome, InDoubt)
        (again,) = await publisher.send([message], deadline=deadline_in(TIMEOUT_SECONDS))
        assert isinstance(again, Confirmation)

    stored = await drain(settings, topic, 3)
    assert bodies(stored) == {b"before": 1, b"one": 2}
    assert len({entry.id for entry in stored}) == 2


async def test_scripts_are_reloaded_after_a_script_flush(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    async with open_publisher(settings) as publisher:
        await publisher.send([make_message(topic, "before")], deadline=deadline_in(TIMEOUT_SECONDS))
        with servers.client(servers.primary) as primary:
            primary.script_flush()
        batch = [make_message(topic, f"{number}", f"key {number}") for number in range(20)]
        assert {type(outcome) for outcome in await publisher.send(batch, deadline=deadline_in(TIMEOUT_SECONDS))} == {
            Confirmation
        }

    assert len(await drain(settings, topic, 21)) == 21


@pytest.mark.parametrize("how", ["closed", "half a frame", *full("blackholed", "replies lost")])
async def test_every_caller_gets_an_outcome_when_the_connection_breaks_and_retries_store_all_messages(
    settings: RedisSettings, proxied: RedisSettings, proxy: Proxy, topic: str, how: str
) -> None:
    """P2 P4"""
    messages = [make_message(topic, f"{number}", f"key {number % 20}") for number in range(500)]
    proxied = proxied.model_copy(update={"request_timeout_seconds": 300})  # only the deadline can end the wait
    async with publishing(proxied) as publisher:
        await outcome_of(publisher, make_message(topic, "first"))
        calls = asyncio.create_task(outcomes_of(publisher, messages, timedelta(seconds=3)))
        await asyncio.sleep(0.01)
        break_connections(proxy, how)
        outcomes = await asyncio.wait_for(calls, TIMEOUT_SECONDS)
        assert set(outcomes) <= {"confirmed", "Unconfirmed", "Rejected"}

        proxy.heal()
        unconfirmed = [message for message, outcome in zip(messages, outcomes, strict=True) if outcome != "confirmed"]
        assert set(await outcomes_of(publisher, unconfirmed)) <= {"confirmed"}

    stored = await drain(settings, topic, 501)
    assert set(bodies(stored)) == {b"first", *(f"{number}".encode() for number in range(500))}


def break_connections(proxy: Proxy, how: str) -> None:
    match how:
        case "closed":
            proxy.cut()
        case "half a frame":
            proxy.cut_after(5)
        case "blackholed":
            proxy.blackhole()
        case "replies lost":
            proxy.drop("down")


async def test_key_order_is_preserved_when_connections_are_cut_repeatedly(
    settings: RedisSettings, proxied: RedisSettings, proxy: Proxy, topic: str
) -> None:
    """P5"""
    async with publishing(proxied) as publisher:
        for wave in range(25):
            if wave % 3 == 1:
                proxy.cut_after(7 * wave % 60)
            batch = [make_message(topic, f"{wave:02}-{key}", f"key {key}") for key in range(8)]
            assert set(await outcomes_of(publisher, batch)) == {"confirmed"}

    stored = await drain(settings, topic, 200)
    for key in range(8):
        received = [message.body for message in stored if message.key == f"key {key}".encode()]
        assert list(dict.fromkeys(received)) == [f"{wave:02}-{key}".encode() for wave in range(25)]


async def test_declaring_fewer_partitions_keeps_the_existing_ones(settings: RedisSettings, topic: str) -> None:
    """S1"""
    fewer = settings.model_copy(update={"lanes": 1})
    again = await declare_again(fewer, topic)
    assert [finding.setting for finding in again] == ["lanes"]
    async with open_publisher(fewer) as publisher:
        batch = [make_message(topic, f"{number}", f"key {number}") for number in range(40)]
        assert {type(outcome) for outcome in await publisher.send(batch, deadline=deadline_in(TIMEOUT_SECONDS))} == {
            Confirmation
        }
    assert len(await drain(settings, topic, 40)) == 40


@pytest.mark.full
async def test_a_running_publisher_picks_up_a_redeclared_topic(
    servers: RedisServers, settings: RedisSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """P1: the topic gets a higher durability, as the audit advises."""
    monkeypatch.setattr("reliamq_redis.catalog.topics.CACHE_REFRESH_SECONDS", 0.5)
    topic = await declare(settings, "g", durability=Durability.DEVELOPMENT)
    async with open_publisher(settings) as publisher:

        async def is_unconfirmed(seconds: float = 1) -> bool:
            (outcome,) = await publisher.send([make_message(topic, "x")], deadline=deadline_in(seconds))
            return not isinstance(outcome, Confirmation)

        assert not await is_unconfirmed(TIMEOUT_SECONDS)
        with servers.client(servers.primary) as primary:
            primary.delete(TopicKeys(topic).config)
        assert not await declare_again(settings, topic)
        servers.replica.pause()
        try:
            await eventually(is_unconfirmed)
        finally:
            servers.replica.resume()


async def declare_again(settings: RedisSettings, topic: str) -> list[object]:
    async with open_storage(settings) as storage:
        return list(await storage.declare([TopicSpec(topic, (GroupSpec("g"),))]))
