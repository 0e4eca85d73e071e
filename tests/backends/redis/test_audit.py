"""The audit accepts a healthy topic, and reports each unsafe value with a fix (S2, S3).

Tests that change server settings use a private pair. States that are slow to reach, such as a replica that has been
silent for ten seconds, are simulated with `ServerInfo`.
"""

from __future__ import annotations

import logging
import re
import shlex
import subprocess
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest
from redis import Redis

from reliamq import DurabilityError, Reliamq
from reliamq.parts.rules import Audit, Rule
from reliamq.settings import Settings
from reliamq.spi import Ack, BrokerUnavailable, Durability, Finding, GroupSpec, Severity, TopicSpec
from reliamq_redis.audit.rules import AFTER_FAILOVER, SERVER, fix_placeholders, replication_rules
from reliamq_redis.audit.servers import ServerInfo, replica_set_of, replica_states, values_for_failover
from reliamq_redis.audit.topic import StreamInfo, unread_entries
from reliamq_redis.catalog.dead_letters import DEAD_LETTER_INDEX
from reliamq_redis.catalog.names import PartitionKeys, TopicKeys, stream_of
from reliamq_redis.consuming.subscription import open_subscription
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import RedisSettings, read_settings
from reliamq_redis.storage.storage import open_storage
from tests.backends.redis.helpers import LEASE, deadline_in, declare, drain, make_message
from tests.backends.redis.topology import migrate, primaries, shard_of
from tests.backends.redis.versions import ALL_VERSIONS, DEFAULT_VERSIONS, on_redis_and_valkey
from tests.support.broker_app import Order
from tests.support.installing import program
from tests.support.servers.cluster import PASSWORD, free_ports
from tests.support.servers.own_redis import PORTS, OwnPair, OwnServer
from tests.support.servers.process import wait_for_servers
from tests.support.servers.redis import RedisServers
from tests.support.tiers import full
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

LOSES = Severity.LOSES
RISKS = Severity.RISKS
NOTE = Severity.NOTE
UNSEEN = Severity.UNSEEN
REPLICATED = Durability.REPLICATED
FSYNCED = Durability.FSYNCED
DEVELOPMENT = Durability.DEVELOPMENT


@pytest.fixture(scope="module", params=DEFAULT_VERSIONS)
def own_pair(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[OwnPair]:
    pair = OwnPair(tmp_path_factory.mktemp(f"own-{request.param}"), request.param)
    yield pair
    pair.stop()


@pytest.fixture
def pair(own_pair: OwnPair, monkeypatch: pytest.MonkeyPatch) -> Iterator[OwnPair]:
    """The private pair, which is reset after the test."""
    monkeypatch.setattr("reliamq_redis.audit.audit.RECHECK_SECONDS", 0.0)
    yield own_pair
    own_pair.reset()


@pytest.fixture
def private(pair: OwnPair) -> RedisSettings:
    """Settings of the private pair, with one partition per topic."""
    return read_settings(pair.url, {"partitions": 1})


@pytest.fixture
async def orders(private: RedisSettings) -> str:
    """A topic on the private pair, with the group `g`."""
    return await declare(private, "g")


async def run_audit(
    settings: RedisSettings, topic: str, *groups: str, durability: Durability = REPLICATED, **fields: Any
) -> Sequence[Finding]:
    async with open_storage(settings) as storage:
        return await storage.audit([TopicSpec(topic, tuple(map(GroupSpec, groups or ("g",))), durability, **fields)])


async def topic_findings(
    settings: RedisSettings, topic: str, *groups: str, **spec: Any
) -> list[tuple[Severity, str, str]]:
    """Return the severity, setting and value of each finding about a topic."""
    found = await run_audit(settings, topic, *groups, **spec)
    return [(finding.severity, finding.setting, finding.found) for finding in found if topic in finding.subject]


async def setting_findings(settings: RedisSettings, topic: str, setting: str, **spec: Any) -> list[Finding]:
    return [finding for finding in await run_audit(settings, topic, **spec) if finding.setting == setting]


def severities(findings: Sequence[Finding]) -> set[tuple[Severity, str]]:
    return {(finding.severity, finding.setting) for finding in findings}


def run_fix(fix: str) -> None:
    """Run the commands in a finding's fix."""
    commands = re.findall(r"redis-cli .*?(?= && |; | \(|\. |$)", fix)
    assert commands, fix
    for command in commands:
        arguments = [program("redis-cli", "redis"), *shlex.split(command)[1:]]
        result = subprocess.run(arguments, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
        assert result.returncode == 0, result.stderr
        assert "ERR" not in result.stdout, (command, result.stdout)


# --- Healthy topics -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("url", ["url", *full("sentinel_url", "cluster_url")])
@on_redis_and_valkey
async def test_a_healthy_topic_has_no_finding_that_loses_messages(breakable: RedisServers, url: str) -> None:
    settings = read_settings(getattr(breakable, url), {})
    topic = await declare(settings, "g", "h")
    found = await run_audit(settings, topic, "g", "h")
    assert severities(found) == {(RISKS, "min-replicas-to-write")}  # Redis' default
    assert "--askpass" in found[0].fix
    assert PASSWORD not in str(found)

    unreplicated = settings.model_copy(update={"replicas": 0})
    found = [
        finding
        for finding in await run_audit(unreplicated, topic, "g", "h", durability=FSYNCED)
        if finding.setting == "failover"
    ]
    assert [finding.found for finding in found] == ["a confirmation waits for 0 of 1 replicas"]
    assert (found[0].severity is RISKS) is (url != "url")  # a plain pair has no automatic failover
    assert "reliamq reconcile --repair --since" in found[0].fix


@pytest.mark.full
async def test_a_topic_that_is_being_consumed_and_trimmed_is_healthy(private: RedisSettings) -> None:
    trimming = private.model_copy(update={"trim_interval_seconds": 0.05})
    topic = await declare(trimming, "g", "h", retention=timedelta(0))
    kept = {"retention": timedelta(0)}
    rounds = 0
    async with (
        open_publisher(trimming) as publisher,
        open_subscription(trimming, topic, "g", LEASE) as first,
        open_subscription(trimming, topic, "h", LEASE) as second,
    ):
        with Redis("127.0.0.1", trimming.addresses[0][1]) as client:
            while rounds < 5 or client.xlen(stream_of(topic, 0)) == 300 * rounds:  # until something was removed
                rounds += 1
                await publisher.send(
                    [make_message(topic, str(number)) for number in range(300)], deadline=deadline_in(TIMEOUT_SECONDS)
                )
                for consumer in (first, second):
                    received = await consumer.receive(300, max_bytes=1 << 30, wait=timedelta(seconds=10))
                    assert await topic_findings(trimming, topic, "g", "h", **kept) == []
                    await consumer.settle([Ack(delivery) for delivery in received])
    assert await topic_findings(trimming, topic, "g", "h", **kept) == []


@pytest.mark.full
async def test_an_audit_changes_nothing_and_fails_if_the_server_is_down(
    pair: OwnPair, private: RedisSettings, orders: str
) -> None:
    def state() -> tuple[Any, ...]:
        settings = pair.primary("CONFIG GET", "*")
        return settings, pair.primary.info()["rdb_changes_since_last_save"], sorted(pair.primary("KEYS", "*"))

    before = state()
    for topic in (orders, f"missing-{uuid.uuid4()}"):
        await run_audit(private, topic, "g", "missing")
    assert state() == before

    async with open_storage(private) as storage:
        pair.primary.process.kill()
        with pytest.raises(BrokerUnavailable):
            await storage.audit([TopicSpec(orders, (GroupSpec("g"),))])


# --- Startup --------------------------------------------------------------------------------------------------------


async def start(pair: OwnPair, topic: str) -> None:
    app = Reliamq(Settings(broker=f"{pair.url}?partitions=1", durability=REPLICATED))
    app.topic(topic, Order)
    async with app:
        pass


async def test_an_application_starts_only_after_unsafe_settings_are_fixed(pair: OwnPair, orders: str) -> None:
    """S3"""
    pair.set("appendonly", "no")
    pair.set("maxmemory-policy", "allkeys-lru")
    with pytest.raises(DurabilityError) as denied:
        await start(pair, orders)
    assert "appendonly is no, but should be yes" in str(denied.value)
    assert "maxmemory-policy is allkeys-lru" in str(denied.value)

    pair.reset()
    await start(pair, orders)


@pytest.mark.full
async def test_startup_waits_for_the_replica_of_a_restarted_primary(
    pair: OwnPair, orders: str, caplog: pytest.LogCaptureFixture
) -> None:
    """S3: otherwise a supervisor would restart the application repeatedly, each time with a false alarm."""
    pair.replica.process.kill()
    pair.primary.process.kill()
    pair.primary.process.start()
    wait_for_servers(pair.primary.is_ready, TIMEOUT_SECONDS, [pair.primary.process])
    caplog.set_level(logging.WARNING, "reliamq.app")

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(start, pair, orders)
        await eventually(lambda: "waiting for the broker" in caplog.text)
        pair.replica.process.start()

    assert "online replicas is 0" in caplog.text


# --- Servers --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("own_pair", ALL_VERSIONS, indirect=True)
async def test_each_unsafe_setting_is_reported_with_a_command_that_fixes_it(
    pair: OwnPair, private: RedisSettings, orders: str
) -> None:
    cases = [
        ("appendonly", "no", LOSES),
        ("appendfsync", "everysec", NOTE if pair.kind == "redis" else LOSES),  # Valkey's WAITAOF replies too early
        ("appendfsync", "no", LOSES),
        ("maxmemory-policy", "allkeys-lru", LOSES),
        ("maxmemory-policy", "volatile-lru", NOTE),
        ("min-replicas-to-write", "0", RISKS),
    ]
    for setting, value, severity in cases:
        pair.set(setting, value)
        (finding,) = await setting_findings(private, orders, setting)
        assert (finding.severity, finding.found.partition(",")[0]) == (severity, value)
        run_fix(finding.fix)
        assert await setting_findings(private, orders, setting) == []


@pytest.mark.parametrize("own_pair", ALL_VERSIONS, indirect=True)
async def test_a_replica_without_aof_is_reported_and_does_not_count_for_waitaof(
    pair: OwnPair, private: RedisSettings, orders: str
) -> None:
    pair.set("appendonly", "no", on=pair.replica)
    found = {finding.setting: finding for finding in await run_audit(private, orders)}
    assert found["appendonly"].severity is RISKS  # it matters after a failover
    assert found["appendonly"].subject == f"replica 127.0.0.1:{pair.replica.port}"
    assert ("replicas online" in found) is pair.has_waitaof

    run_fix(found["appendonly"].fix)
    assert {"appendonly", "replicas online"}.isdisjoint(finding.setting for finding in await run_audit(private, orders))


@pytest.mark.full
async def test_missing_replicas_are_reported(pair: OwnPair, private: RedisSettings, orders: str) -> None:
    replica = read_settings(f"redis://127.0.0.1:{pair.replica.port}", {"partitions": 1})
    assert (LOSES, "role") in severities(await run_audit(replica, orders))
    more = private.model_copy(update={"replicas": 2})
    (finding,) = await setting_findings(more, orders, "replicas online")
    assert (finding.severity, finding.required) == (LOSES, "at least 2 ('replicas')")
    none = private.model_copy(update={"replicas": 0})
    assert (LOSES, "replicas") in severities(
        await run_audit(none, orders)
    )  # the topic is replicated, but no write waits
    assert (LOSES, "replicas") not in severities(await run_audit(none, orders, durability=FSYNCED))

    pair.replica.process.kill()
    (finding,) = await eventually(lambda: setting_findings(private, orders, "replicas online"))
    assert (finding.severity, finding.found) == (LOSES, "0 (no replicas)")
    relaxed = severities(await run_audit(private, orders, durability=FSYNCED))
    assert (RISKS, "replicas online") in relaxed  # a single server is accepted, with a warning


# --- Simulated servers ----------------------------------------------------------------------------------------------

INFO: dict[str, Any] = {
    "redis_version": "7.4.1",
    "role": "master",
    "slave0": {"ip": "b", "port": 1, "state": "online", "offset": 5, "lag": 0},
    "slave1": {"ip": "c", "port": 1, "state": "online", "offset": 5, "lag": 1},
    "aof_enabled": 1,
    "aof_last_write_status": "ok",
    "maxmemory_policy": "noeviction",
    "evicted_keys": 0,
}
CONFIG = {"appendfsync": "always", "no-appendfsync-on-rewrite": "no", "min-replicas-to-write": "2"}
WAITS = frozenset({"WAIT", "WAITAOF"})


def server(waits: frozenset[str] | None = WAITS, config: dict[str, str] | None = None, **info: Any) -> ServerInfo:
    """Return a healthy server, with these values overridden."""
    return ServerInfo(("a", 1), {**INFO, **info}, {**CONFIG, **(config or {})}, waits)


def apply_rules(rules: Iterable[Rule], reply: ServerInfo) -> list[tuple[Severity, str]]:
    audit = Audit(REPLICATED, **fix_placeholders(read_settings("redis://a", {})))
    audit.check(rules, {"a:1": reply.values()}, kind="server", untold="Ask.")
    return [(finding.severity, finding.setting) for finding in audit.findings]


def test_everysec_is_a_note_only_where_waitaof_is_known_to_wait_for_the_disk() -> None:
    for severity, versions in {LOSES: ["7.0.15", "7.4.1"], NOTE: ["7.2.5", "8.0.0"]}.items():
        for version in versions:
            reply = server(None, {"appendfsync": "everysec"}, redis_version=version)
            assert apply_rules(SERVER, reply) == [(severity, "appendfsync")]
    valkey = server(None, {"appendfsync": "everysec"}, redis_version="7.2.4", valkey_version="9.1.2")
    assert apply_rules(SERVER, valkey) == [(LOSES, "appendfsync")]


def test_a_finding_is_one_level_less_severe_on_a_replica() -> None:
    assert apply_rules(AFTER_FAILOVER, server(maxmemory_policy="volatile-lru")) == []
    assert apply_rules(AFTER_FAILOVER, server(maxmemory_policy="allkeys-lru")) == [(RISKS, "maxmemory-policy")]
    assert apply_rules(AFTER_FAILOVER, server(aof_last_write_status="err")) == [(RISKS, "aof_last_write_status")]
    assert apply_rules(SERVER, server(evicted_keys=1)) == [(RISKS, "evicted_keys")]
    assert apply_rules(AFTER_FAILOVER, server(evicted_keys=1)) == [(NOTE, "evicted_keys")]


def test_only_online_replicas_that_can_confirm_are_counted() -> None:
    silent = {**INFO["slave1"], "lag": 11}
    syncing = {**INFO["slave1"], "state": "wait_bgsave"}
    unreplicated = ServerInfo(
        ("a", 1), {name: value for name, value in INFO.items() if "slave" not in name}, CONFIG, WAITS
    )
    started = ServerInfo(unreplicated.address, {**unreplicated.info, "uptime_in_seconds": 3}, CONFIG, WAITS)
    both = {("b", 1), ("c", 1)}
    without_fsync = server(config={"appendfsync": "no"})
    cases = [
        (server(), both, {}, None),
        (server(), {("other.name", 1)}, {}, None),  # the same replica under another address
        (server(slave1=silent), both, {}, "1 (b:1 is online, c:1 is silent for 11 s)"),
        (server(slave1=syncing), both, {}, "1 (b:1 is online, c:1 is wait_bgsave)"),
        (server(), both | {("d", 1)}, {}, None),
        (server(), both, {("c", 1): without_fsync}, "1 (b:1 is online, c:1 is online, but does not fsync)"),
        (server(frozenset({"WAIT"})), both, {("c", 1): without_fsync}, None),
        (unreplicated, set(), {}, "0 (no replicas)"),
        (started, set(), {}, "0 (no replicas)"),
    ]
    settings = read_settings("redis+sentinel://s1,s2,s3/orders", {"replicas": 2})
    for reply, known, seen, found in cases:
        replica_set = replica_set_of(reply, replica_states(reply, known), seen)
        audit = Audit(REPLICATED, **fix_placeholders(settings))
        audit.check(
            replication_rules(settings), {"a:1": values_for_failover(reply, replica_set, settings, 2)}, kind="server"
        )
        online = [finding for finding in audit.findings if finding.setting == "replicas online"]
        assert [finding.found for finding in online] == ([] if found is None else [found])
        # Startup waits if the replicas may still connect
        is_transient = reply is started or reply.info.get("slave1") in (silent, syncing)
        assert all(finding.passing is is_transient for finding in online)


def test_entries_count_as_removed_only_if_the_group_should_have_received_them() -> None:
    """Entry ids have gaps, so the audit compares counts."""

    def classify(
        first: str | None, *, added: int | None, length: int, delivered: str, read: int | None, other: str = "0-0"
    ) -> str | None:
        info = {"first-entry": [first] if first else None, "last-generated-id": "9-0", "length": length}
        counts = {} if added is None else {"entries-added": added}
        group = {"last-delivered-id": delivered, "entries-read": read}
        groups = {"g": group, "other": {"last-delivered-id": other}}
        return unread_entries(StreamInfo("stream", {**info, **counts}, groups), "g")

    removed = "removed externally (XTRIM, XDEL)"
    assert classify("8-0", added=5, length=2, delivered="5-0", read=3) == "kept"
    assert classify("9-0", added=5, length=1, delivered="5-0", read=3) == removed
    assert classify(None, added=5, length=0, delivered="5-0", read=3) == removed
    assert classify("6-0", added=None, length=4, delivered="5-0", read=None) is None  # before Redis 7.0
    assert classify("6-0", added=None, length=4, delivered="9-0", read=None) == "kept"
    assert classify("8-0", added=9, length=2, delivered="0-0", read=None, other="9-0") == "kept"  # a new group


# --- Missing permissions --------------------------------------------------------------------------------------------


@pytest.fixture
def user(pair: OwnPair) -> Iterator[Callable[..., RedisSettings]]:
    """Return a factory for the settings of a user who may run all but the given commands."""
    name = f"user-{uuid.uuid4()}"

    def create_user(*denied: str, keys: str = "reliamq:*") -> RedisSettings:
        for server in pair.servers:
            permissions = ["on", f">{PASSWORD}", f"~{keys}", "+@all", *(f"-{command}" for command in denied)]
            server("ACL", "SETUSER", name, "reset", *permissions)
        return read_settings(pair.url, {"partitions": 1, "username": name, "password": PASSWORD})

    yield create_user
    for server in pair.servers:
        server("ACL", "DELUSER", name)


@pytest.mark.full
async def test_a_setting_that_cannot_be_read_is_reported_as_unchecked(
    pair: OwnPair, orders: str, user: Callable[..., RedisSettings]
) -> None:
    found = await run_audit(user("config"), orders)
    unseen = [finding for finding in found if finding.severity is UNSEEN]
    assert {finding.subject for finding in unseen} == {"servers", "replicas"}
    assert "appendfsync, no-appendfsync-on-rewrite" in unseen[0].found
    assert all("+config|get" in finding.fix for finding in unseen)
    pair.set("appendonly", "no")
    assert (LOSES, "appendonly") in severities(await run_audit(user("config"), orders))  # INFO has this setting
    pair.set("appendonly", "yes")
    pair.wait_until_healthy()

    found = await run_audit(user("config", "info", "command"), orders)
    assert LOSES not in {finding.severity for finding in found}
    assert "role, appendonly, appendfsync" in next(finding.found for finding in found if finding.subject == "servers")

    for denied in ("pttl", "type", "xinfo"):
        assert {severity for severity, _, _ in await topic_findings(user(denied), orders)} == {UNSEEN}
    assert {severity for severity, _, _ in await topic_findings(user(keys="other:*"), orders)} == {UNSEEN}


# --- Topics ---------------------------------------------------------------------------------------------------------


async def test_a_missing_or_differently_declared_topic_is_reported(pair: OwnPair, private: RedisSettings) -> None:
    assert await topic_findings(private, f"missing-{uuid.uuid4()}") == [(RISKS, "topic", "missing")]

    topic = await declare(private, "g", durability=FSYNCED, max_message_bytes=1000, retention=timedelta(days=8))
    assert await topic_findings(private.model_copy(update={"lanes": 4}), topic) == [
        (RISKS, "max_message_bytes", "1000"),
        (NOTE, "retention", "8 days"),
        (LOSES, "durability", "fsynced"),
        (NOTE, "lanes", "1"),
    ]
    pair.primary("HSET", TopicKeys(topic).config, "lanes", "3")
    ((severity, setting, found),) = await topic_findings(private, topic)
    assert (severity, setting) == (LOSES, "topic")
    assert "3 partitions" in found


@pytest.mark.full
async def test_missing_groups_and_streams_are_reported(pair: OwnPair) -> None:
    settings = read_settings(pair.url, {"partitions": 2})
    async with open_storage(settings) as storage:
        empty = TopicSpec(await declare(settings))
        assert (RISKS, "groups") in severities(await storage.audit([empty]))
    topic = await declare(settings, "g", "h")
    first, second = (stream_of(topic, partition) for partition in range(2))
    pair.primary("SREM", TopicKeys(topic).groups, "h")
    assert await topic_findings(settings, topic, "g", "h") == [(RISKS, "group", "not registered")]

    pair.primary("XGROUP", "DESTROY", second, "g")
    assert await topic_findings(settings, topic) == [(LOSES, "group", f"missing (stream '{second}')")]
    pair.primary("DEL", first)
    assert await topic_findings(settings, topic, "h") == [
        (LOSES, "streams", f"missing (stream '{first}')"),
        (RISKS, "group", "not registered"),
        (RISKS, "group", "missing"),  # another process may be declaring g right now
    ]


@pytest.mark.full
async def test_keys_with_an_expiry_or_a_wrong_type_are_reported_with_a_command_that_fixes_them(
    pair: OwnPair, private: RedisSettings, orders: str
) -> None:
    topic = TopicKeys(orders)
    partition = PartitionKeys(orders, 0, "g")
    pair.primary("ZADD", DEAD_LETTER_INDEX, 1, "a")
    pair.primary("HSET", partition.state, "a", "b")
    for key in (topic.config, topic.groups, partition.stream, partition.state, DEAD_LETTER_INDEX):
        pair.primary("EXPIRE", key, 1000)
    found = await setting_findings(private, orders, "expires")
    assert {finding.severity for finding in found} == {LOSES}
    assert {finding.subject for finding in found} == {f"topic {orders}", "dead letters"}
    for key in (topic.config, topic.groups, partition.stream, partition.state, DEAD_LETTER_INDEX):
        assert any(key in finding.found + finding.fix for finding in found)
        pair.primary("PERSIST", key)
    run_fix(found[0].fix)

    for key in (topic.members("g"), partition.stream, topic.config):
        pair.primary("SET", key, "wrong type")
        (finding,) = await setting_findings(private, orders, "type")
        assert finding.severity is LOSES
        assert key in finding.fix
        assert UNSEEN not in {severity for severity, _, _ in await topic_findings(private, orders)}
        run_fix(finding.fix)
        assert await setting_findings(private, orders, "type") == []


# --- Entries that were removed externally ---------------------------------------------------------------------------


async def publish_entries(settings: RedisSettings, topic: str, count: int) -> list[str]:
    """Publish messages, and return the ids of all entries in the stream."""
    async with open_publisher(settings) as publisher:
        await publisher.send(
            [make_message(topic, str(number)) for number in range(count)], deadline=deadline_in(TIMEOUT_SECONDS)
        )
    with Redis("127.0.0.1", settings.addresses[0][1]) as client:
        return [name.decode() for name, _ in client.xrange(stream_of(topic, 0))]


def fetch(pair: OwnPair, topic: str, count: int, *, acknowledge: bool = False) -> None:
    """Fetch entries as a worker does. They stay pending unless they are acknowledged."""
    stream = stream_of(topic, 0)
    reply = pair.primary("XREADGROUP", "GROUP", "g", "lane", "COUNT", count, "STREAMS", stream, ">")
    if acknowledge:
        pair.primary("XACK", stream, "g", *[name for name, _ in reply[0][1]])


@pytest.mark.parametrize(("how", "remaining"), [("XTRIM", 3), ("XTRIM all", 1), ("XDEL", 5)])
@pytest.mark.parametrize("own_pair", ALL_VERSIONS, indirect=True)
async def test_removed_unread_entries_are_reported_until_the_fix_is_run(
    pair: OwnPair, private: RedisSettings, orders: str, how: str, remaining: int
) -> None:
    names = await publish_entries(private, orders, 10)
    stream = stream_of(orders, 0)
    fetch(pair, orders, 4, acknowledge=True)
    if how == "XDEL":
        pair.primary("XDEL", stream, names[6])
    else:
        pair.primary("XTRIM", stream, "MAXLEN", 0 if how == "XTRIM all" else 3)

    (finding,) = await setting_findings(private, orders, "unread entries")
    assert (finding.severity, finding.found) == (LOSES, f"removed externally (XTRIM, XDEL) ({stream})")
    run_fix(finding.fix)
    assert await topic_findings(private, orders) == []
    if how == "XTRIM all":
        await publish_entries(private, orders, 1)
    assert len(await drain(private, orders, remaining)) == remaining  # the fix skips no remaining entry
    assert await topic_findings(private, orders) == []


@pytest.mark.full
async def test_entries_removed_before_the_first_read_are_only_a_risk(pair: OwnPair, private: RedisSettings) -> None:
    for deleted, kept in ((True, 10), (False, 3), (True, 3)):
        topic = await declare(private, "g")
        names = await publish_entries(private, topic, 10)
        if deleted:
            pair.primary("XDEL", stream_of(topic, 0), names[8])
        pair.primary("XTRIM", stream_of(topic, 0), "MAXLEN", kept)
        (finding,) = await setting_findings(private, topic, "unread entries")
        assert finding.severity is RISKS
        run_fix(finding.fix)
        assert await topic_findings(private, topic) == []


@pytest.mark.full
@pytest.mark.parametrize("how", ["XTRIM", "XDEL"])
async def test_removed_pending_entries_are_reported(
    pair: OwnPair, private: RedisSettings, orders: str, how: str
) -> None:
    names = await publish_entries(private, orders, 5)
    stream = stream_of(orders, 0)
    fetch(pair, orders, 5)
    pair.primary("XACK", stream, "g", names[1])
    pair.primary("XDEL", stream, names[1])  # acknowledged, so this is not a loss
    assert await topic_findings(private, orders) == []

    if how == "XDEL":
        pair.primary("XDEL", stream, names[2])
    else:
        pair.primary("XTRIM", stream, "MAXLEN", 2)
    (finding,) = await setting_findings(private, orders, "unfinished entries")
    assert finding.severity is LOSES
    assert names[2 if how == "XDEL" else 0] in finding.found
    run_fix(finding.fix)
    assert await topic_findings(private, orders) == []


# --- Sentinel and Cluster -------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_unreachable_sentinels_and_a_disconnected_replica_are_reported(
    breakable: RedisServers,
) -> None:
    settings = read_settings(breakable.sentinel_url, {"request_timeout_seconds": 2})
    topic = await declare(settings, "g")
    breakable.sentinels[2].kill()
    found = {(finding.subject, finding.setting): finding for finding in await run_audit(settings, topic)}
    assert found[f"sentinel 127.0.0.1:{breakable.ports[breakable.sentinels[2]].plain}", "answer"].severity is UNSEEN

    breakable.sentinels[1].kill()
    (quorum,) = await eventually(lambda: setting_findings(settings, topic, "quorum"))
    assert quorum.severity is RISKS

    (replica,) = [server for server in breakable.sentinel_pair if server is not breakable.current_primary()]
    replica.kill()
    name = f"127.0.0.1:{breakable.ports[replica].plain}"
    found = {(finding.subject, finding.setting): finding for finding in await run_audit(settings, topic)}
    assert found[f"replica {name}", "settings"].severity is UNSEEN
    (finding,) = [finding for finding in found.values() if finding.setting == "replicas online"]
    assert (finding.severity, finding.found) == (LOSES, f"0 ({name} is disconnected)")


@pytest.mark.full
async def test_a_cluster_with_unassigned_slots_is_reported_and_its_topics_are_unchecked(
    own_pair: OwnPair, tmp_path: Path
) -> None:
    (bus_port,) = free_ports(1, PORTS)  # the default, 10,000 above the port, may belong to another server
    more = f"cluster-enabled yes\ncluster-port {bus_port}\ncluster-require-full-coverage yes\n"
    node = OwnServer(tmp_path / "node", own_pair.kind, more)
    try:
        node("CLUSTER ADDSLOTSRANGE", 0, 16_000)
        settings = read_settings(f"redis+cluster://127.0.0.1:{node.port}", {"partitions": 1})
        found = await run_audit(settings, "orders")
        assert {(LOSES, "cluster_state"), (LOSES, "slots")} <= severities(found)
        assert {finding.severity for finding in found if finding.subject == "topic orders"} == {UNSEEN}

        node("CLUSTER ADDSLOTSRANGE", 16_001, 16_383)
        await eventually(lambda: node("CLUSTER INFO")["cluster_state"] == "ok")
        found = await run_audit(settings, "orders")
        assert (LOSES, "cluster_state") not in severities(found)
        assert (RISKS, "topic") in severities(found)
    finally:
        node.process.kill()


@pytest.mark.full
async def test_an_interrupted_slot_migration_is_reported(breakable: RedisServers) -> None:
    """S2: the topic's keys are on the target node."""
    settings = read_settings(breakable.cluster_url, {"partitions": 1})
    topic = await declare(settings, "g")
    key = TopicKeys(topic).config
    source, _ = shard_of(breakable, key)
    target = next(node for node in primaries(breakable, breakable.cluster_nodes) if node is not source)
    with breakable.client(source) as source_client, breakable.client(target) as target_client:
        slot = source_client.execute_command("CLUSTER KEYSLOT", key)
        target_client.execute_command(
            "CLUSTER", "SETSLOT", slot, "IMPORTING", source_client.execute_command("CLUSTER MYID")
        )
        source_client.execute_command(
            "CLUSTER", "SETSLOT", slot, "MIGRATING", target_client.execute_command("CLUSTER MYID")
        )
        keys = source_client.execute_command("CLUSTER GETKEYSINSLOT", slot, 1000)
        migrate(breakable, source_client, target, keys)
        found = await run_audit(settings, topic)
        source_client.execute_command("CLUSTER", "SETSLOT", slot, "STABLE")
        migrate(breakable, target_client, source, keys)
        target_client.execute_command("CLUSTER", "SETSLOT", slot, "STABLE")
    assert str(slot) in {finding.found for finding in found if finding.setting == "slots on their way"}
    assert LOSES not in {finding.severity for finding in found if topic in finding.subject}
