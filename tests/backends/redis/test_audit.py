"""The live audit: a healthy topic passes, and each unsafe value is its finding with what to do about it (S2, S3).

What is broken is a pair of servers of this file's own, so that nobody else's test meets an evicting server.  What
cannot be had in a moment (an old version, a replica that is silent for ten seconds) is a small table of values.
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
from reliamq_redis.catalog.names import ShareKeys, TopicKeys, stream_of
from reliamq_redis.consuming.subscription import open_subscription
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import RedisSettings, read_settings
from reliamq_redis.storage.storage import open_storage
from tests.backends.redis.conftest import KINDS
from tests.backends.redis.steps import LEASE, declare, drain, message, soon
from tests.backends.redis.test_sentinel_and_cluster import holder, migrate, primaries
from tests.support.broker_app import Order
from tests.support.servers.cluster import PASSWORD, free_ports
from tests.support.servers.own_redis import PORTS, OwnPair, OwnServer
from tests.support.servers.process import wait_for_servers
from tests.support.servers.redis import RedisServers

pytestmark = pytest.mark.anyio

LOSES, RISKS, NOTE, UNSEEN = Severity.LOSES, Severity.RISKS, Severity.NOTE, Severity.UNSEEN
REPLICATED, FSYNCED, DEVELOPMENT = Durability.REPLICATED, Durability.FSYNCED, Durability.DEVELOPMENT


@pytest.fixture(scope="module", params=[pytest.param(kind, marks=pytest.mark.xdist_group(kind)) for kind in KINDS])
def own_pair(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[OwnPair]:
    pair = OwnPair(tmp_path_factory.mktemp(f"own-{request.param}"), request.param)
    yield pair
    pair.stop()


@pytest.fixture
def pair(own_pair: OwnPair, monkeypatch: pytest.MonkeyPatch) -> Iterator[OwnPair]:
    """The pair, mended after the test."""
    monkeypatch.setattr("reliamq_redis.audit.audit.RECHECK_SECONDS", 0.0)
    yield own_pair
    own_pair.reset()


@pytest.fixture
def own(pair: OwnPair) -> RedisSettings:
    """Settings of that pair, with one stream for each topic."""
    return read_settings(pair.url, {"lanes": 1})


@pytest.fixture
async def orders(own: RedisSettings) -> str:
    """A topic of one lane on that pair, with the group ``g``."""
    return await declare(own, "g")


async def audited(
    settings: RedisSettings, topic: str, *groups: str, durability: Durability = REPLICATED, **fields: Any
) -> Sequence[Finding]:
    """Return everything that the audit says."""
    async with open_storage(settings) as storage:
        return await storage.audit([TopicSpec(topic, tuple(map(GroupSpec, groups or ("g",))), durability, **fields)])


async def said_of(settings: RedisSettings, topic: str, *groups: str, **spec: Any) -> list[tuple[Severity, str, str]]:
    """Return what the audit says about a topic: severity, setting, and what was found."""
    found = await audited(settings, topic, *groups, **spec)
    return [(one.severity, one.setting, one.found) for one in found if topic in one.subject]


async def of_setting(settings: RedisSettings, topic: str, setting: str, **spec: Any) -> list[Finding]:
    return [one for one in await audited(settings, topic, **spec) if one.setting == setting]


def severities(findings: Sequence[Finding]) -> set[tuple[Severity, str]]:
    return {(one.severity, one.setting) for one in findings}


def run(fix: str) -> None:
    """The commands of a fix, as somebody would paste them."""
    commands = re.findall(r"redis-cli .*?(?= && |; | \(|\. |$)", fix)
    assert commands, fix
    for command in commands:
        done = subprocess.run(shlex.split(command), capture_output=True, text=True, timeout=20)
        assert done.returncode == 0, done.stderr
        assert "ERR" not in done.stdout, (command, done.stdout)


# --- what is well -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("url", ["url", "sentinel_url", "cluster_url"])
async def test_a_healthy_topic_gives_nothing_that_loses(whole: RedisServers, url: str) -> None:
    settings = read_settings(getattr(whole, url), {})
    topic = await declare(settings, "g", "h")
    found = await audited(settings, topic, "g", "h")
    assert severities(found) == {(RISKS, "min-replicas-to-write")}  # Redis' default
    assert "--askpass" in found[0].fix
    assert PASSWORD not in str(found)

    alone = settings.model_copy(update={"replicas": 0})
    found = [one for one in await audited(alone, topic, "g", "h", durability=FSYNCED) if one.setting == "failover"]
    assert [one.found for one in found] == ["a confirmation waits for 0 of 1 replicas"]
    assert (found[0].severity is RISKS) is (url != "url")  # there no failover comes by itself
    assert "reliamq outbox replay --since" in found[0].fix


async def test_a_topic_that_is_worked_on_and_trimmed_is_healthy(own: RedisSettings) -> None:
    """What every group has finished is removed at once; while that goes on nothing is ever said."""
    often = own.model_copy(update={"trim_interval_seconds": 0.05})
    topic, kept = await declare(often, "g", "h", retention=timedelta(0)), {"retention": timedelta(0)}
    rounds = 0
    async with (
        open_publisher(often) as publisher,
        open_subscription(often, topic, "g", LEASE) as first,
        open_subscription(often, topic, "h", LEASE) as second,
    ):
        with Redis(port=often.addresses[0][1]) as client:
            while rounds < 5 or client.xlen(stream_of(topic, 0)) == 300 * rounds:  # until something was removed
                rounds += 1
                await publisher.send([message(topic, str(number)) for number in range(300)], deadline=soon())
                for member in (first, second):
                    came = await member.receive(300, max_bytes=1 << 30, wait=timedelta(seconds=10))
                    assert await said_of(often, topic, "g", "h", **kept) == []
                    await member.settle([Ack(one) for one in came])
    assert await said_of(often, topic, "g", "h", **kept) == []


async def test_an_audit_changes_nothing_and_is_none_where_nobody_answers(
    pair: OwnPair, own: RedisSettings, orders: str
) -> None:
    def state() -> tuple[Any, ...]:
        settings = pair.primary("CONFIG GET", "*")
        return settings, pair.primary.info()["rdb_changes_since_last_save"], sorted(pair.primary("KEYS", "*"))

    before = state()
    for topic in (orders, f"missing-{uuid.uuid4()}"):
        await audited(own, topic, "g", "missing")
    assert state() == before

    async with open_storage(own) as storage:
        pair.primary.process.kill()
        with pytest.raises(BrokerUnavailable):
            await storage.audit([TopicSpec(orders, (GroupSpec("g"),))])


# --- what keeps an application from starting --------------------------------------------------------------------------


async def start(pair: OwnPair, topic: str) -> None:
    app = Reliamq(Settings(broker=f"{pair.url}?lanes=1", durability=REPLICATED))
    app.topic(topic, Order)
    async with app:
        pass


async def test_an_application_does_not_start_where_messages_get_lost(pair: OwnPair, orders: str) -> None:
    """S3; and it starts when that is mended."""
    pair.set("appendonly", "no")
    pair.set("maxmemory-policy", "allkeys-lru")
    with pytest.raises(DurabilityError) as refused:
        await start(pair, orders)
    assert "appendonly is no, required yes" in str(refused.value)
    assert "maxmemory-policy is allkeys-lru" in str(refused.value)

    pair.reset()
    await start(pair, orders)


async def test_a_start_waits_for_the_replica_of_a_primary_that_was_just_restarted(
    pair: OwnPair, orders: str, caplog: pytest.LogCaptureFixture
) -> None:
    """S3; a supervisor would start it again and again otherwise, and each time it would say that messages get lost."""
    pair.replica.process.kill()
    pair.primary.process.kill()
    pair.primary.process.start()
    wait_for_servers(pair.primary.answers, 30, [pair.primary.process])
    caplog.set_level(logging.WARNING, "reliamq.app")

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(start, pair, orders)
        with anyio.fail_after(10):
            while "waiting for the broker" not in caplog.text:
                await anyio.sleep(0.05)
        pair.replica.process.start()

    assert "replicas online is 0" in caplog.text


# --- servers ----------------------------------------------------------------------------------------------------------


async def test_each_setting_that_loses_messages_is_named_and_the_command_mends_it(
    pair: OwnPair, own: RedisSettings, orders: str
) -> None:
    planted = [
        ("appendonly", "no", LOSES),
        ("appendfsync", "everysec", LOSES),  # Valkey's WAITAOF answers before the disk has anything
        ("appendfsync", "no", LOSES),
        ("maxmemory-policy", "allkeys-lru", LOSES),
        ("maxmemory-policy", "volatile-lru", NOTE),
        ("min-replicas-to-write", "0", RISKS),
    ]
    for setting, value, severity in planted:
        pair.set(setting, value)
        (finding,) = await of_setting(own, orders, setting)
        assert (finding.severity, finding.found.partition(",")[0]) == (severity, value)
        run(finding.fix)
        assert await of_setting(own, orders, setting) == []


async def test_a_replica_that_keeps_nothing_on_its_disk_is_named_and_confirms_nothing_where_disks_are_waited_for(
    pair: OwnPair, own: RedisSettings, orders: str
) -> None:
    pair.set("appendonly", "no", on=pair.replica)
    found = {one.setting: one for one in await audited(own, orders)}
    assert found["appendonly"].severity is RISKS  # it matters after a failover
    assert found["appendonly"].subject == f"replica 127.0.0.1:{pair.replica.port}"
    assert ("replicas online" in found) is pair.has_waitaof

    run(found["appendonly"].fix)
    assert {"appendonly", "replicas online"}.isdisjoint(one.setting for one in await audited(own, orders))


async def test_replicas_that_are_missing_are_named(pair: OwnPair, own: RedisSettings, orders: str) -> None:
    replica = read_settings(f"redis://127.0.0.1:{pair.replica.port}", {"lanes": 1})
    assert (LOSES, "role") in severities(await audited(replica, orders))
    more = own.model_copy(update={"replicas": 2})
    (finding,) = await of_setting(more, orders, "replicas online")
    assert (finding.severity, finding.required) == (LOSES, "at least 2 ('replicas')")
    none = own.model_copy(update={"replicas": 0})
    assert (LOSES, "replicas") in severities(await audited(none, orders))  # this client promises more than it keeps
    assert (LOSES, "replicas") not in severities(await audited(none, orders, durability=FSYNCED))

    pair.replica.process.kill()
    (finding,) = await of_setting(own, orders, "replicas online")
    assert (finding.severity, finding.found) == (LOSES, "0 (no replicas)")
    eased = severities(await audited(own, orders, durability=FSYNCED))
    assert (RISKS, "replicas online") in eased  # a single machine is accepted there, loudly


# --- tables of values -------------------------------------------------------------------------------------------------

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
    """A server in order, but for these answers."""
    return ServerInfo(("a", 1), {**INFO, **info}, {**CONFIG, **(config or {})}, waits)


def judge(rules: Iterable[Rule], told: ServerInfo) -> list[tuple[Severity, str]]:
    audit = Audit(REPLICATED, **fix_placeholders(read_settings("redis://a", {})))
    audit.check(rules, {"a:1": told.values()}, kind="server", untold="Ask.")
    return [(one.severity, one.setting) for one in audit.findings]


def test_everysec_is_a_note_only_where_waitaof_is_known_to_wait_for_the_disk() -> None:
    for severity, versions in {LOSES: ["7.0.15", "7.4.1"], NOTE: ["7.2.5", "8.0.0"]}.items():
        for version in versions:
            told = server(None, {"appendfsync": "everysec"}, redis_version=version)
            assert judge(SERVER, told) == [(severity, "appendfsync")]
    valkey = server(None, {"appendfsync": "everysec"}, redis_version="7.2.4", valkey_version="9.1.2")
    assert judge(SERVER, valkey) == [(LOSES, "appendfsync")]


def test_a_fault_of_a_replica_counts_one_step_less_than_on_its_primary() -> None:
    assert judge(AFTER_FAILOVER, server(maxmemory_policy="volatile-lru")) == []
    assert judge(AFTER_FAILOVER, server(maxmemory_policy="allkeys-lru")) == [(RISKS, "maxmemory-policy")]
    assert judge(AFTER_FAILOVER, server(aof_last_write_status="err")) == [(RISKS, "aof_last_write_status")]
    assert judge(SERVER, server(evicted_keys=1)) == [(RISKS, "evicted_keys")]
    assert judge(AFTER_FAILOVER, server(evicted_keys=1)) == [(NOTE, "evicted_keys")]


def test_only_replicas_count_that_are_there_and_can_confirm() -> None:
    silent, coming = {**INFO["slave1"], "lag": 11}, {**INFO["slave1"], "state": "wait_bgsave"}
    alone = ServerInfo(("a", 1), {name: value for name, value in INFO.items() if "slave" not in name}, CONFIG, WAITS)
    started = ServerInfo(alone.address, {**alone.info, "uptime_in_seconds": 3}, CONFIG, WAITS)
    both, keeps_nothing = {("b", 1), ("c", 1)}, server(config={"appendfsync": "no"})
    planted = [
        (server(), both, {}, None),
        (server(), {("other.name", 1)}, {}, None),  # the same replica under another address
        (server(slave1=silent), both, {}, "1 (b:1 is online, c:1 is silent for 11 s)"),
        (server(slave1=coming), both, {}, "1 (b:1 is online, c:1 is wait_bgsave)"),
        (server(), both | {("d", 1)}, {}, None),
        (server(), both, {("c", 1): keeps_nothing}, "1 (b:1 is online, c:1 is online, but does not fsync)"),
        (server(frozenset({"WAIT"})), both, {("c", 1): keeps_nothing}, None),
        (alone, set(), {}, "0 (no replicas)"),
        (started, set(), {}, "0 (no replicas)"),
    ]
    settings = read_settings("redis+sentinel://s1,s2,s3/orders", {"replicas": 2})
    for told, known, seen, found in planted:
        copies = replica_set_of(told, replica_states(told, known), seen)
        audit = Audit(REPLICATED, **fix_placeholders(settings))
        audit.check(replication_rules(settings), {"a:1": values_for_failover(told, copies, settings, 2)}, kind="server")
        online = [one for one in audit.findings if one.setting == "replicas online"]
        assert [one.found for one in online] == ([] if found is None else [found])
        # A start waits where replicas may come by themselves
        may_come = told is started or told.info.get("slave1") in (silent, coming)
        assert all(one.passing is may_come for one in online)


def test_entries_are_missed_only_where_the_group_must_have_had_them() -> None:
    """Ids have gaps: what counts is how many entries there were."""

    def judged(
        first: str | None, *, added: int | None, length: int, delivered: str, read: int | None, other: str = "0-0"
    ) -> str | None:
        info = {"first-entry": [first] if first else None, "last-generated-id": "9-0", "length": length}
        counts = {} if added is None else {"entries-added": added}
        group = {"last-delivered-id": delivered, "entries-read": read}
        groups = {"g": group, "other": {"last-delivered-id": other}}
        return unread_entries(StreamInfo("stream", {**info, **counts}, groups), "g")

    removed = "removed externally (XTRIM, XDEL)"
    assert judged("8-0", added=5, length=2, delivered="5-0", read=3) == "kept"
    assert judged("9-0", added=5, length=1, delivered="5-0", read=3) == removed
    assert judged(None, added=5, length=0, delivered="5-0", read=3) == removed
    assert judged("6-0", added=None, length=4, delivered="5-0", read=None) is None  # before Redis 7.0
    assert judged("6-0", added=None, length=4, delivered="9-0", read=None) == "kept"
    assert judged("8-0", added=9, length=2, delivered="0-0", read=None, other="9-0") == "kept"  # a new group


# --- what may not be asked --------------------------------------------------------------------------------------------


@pytest.fixture
def user(pair: OwnPair) -> Iterator[Callable[..., RedisSettings]]:
    """Make settings of a user who may run all commands but these."""
    name = f"user-{uuid.uuid4()}"

    def made(*refused: str, keys: str = "reliamq:*") -> RedisSettings:
        for server in pair.servers:
            rights = ["on", f">{PASSWORD}", f"~{keys}", "+@all", *(f"-{command}" for command in refused)]
            server("ACL", "SETUSER", name, "reset", *rights)
        return read_settings(pair.url, {"lanes": 1, "username": name, "password": PASSWORD})

    yield made
    for server in pair.servers:
        server("ACL", "DELUSER", name)


async def test_what_may_not_be_read_is_unseen_and_never_a_pass(
    pair: OwnPair, orders: str, user: Callable[..., RedisSettings]
) -> None:
    found = await audited(user("config"), orders)
    unseen = [one for one in found if one.severity is UNSEEN]
    assert {one.subject for one in unseen} == {"servers", "replicas"}
    assert "appendfsync, no-appendfsync-on-rewrite" in unseen[0].found
    assert all("+config|get" in one.fix for one in unseen)
    pair.set("appendonly", "no")
    assert (LOSES, "appendonly") in severities(await audited(user("config"), orders))  # INFO tells that one
    pair.reset()

    found = await audited(user("config", "info", "command"), orders)
    assert LOSES not in {one.severity for one in found}
    assert "role, appendonly, appendfsync" in next(one.found for one in found if one.subject == "servers")

    for refused in ("pttl", "type", "xinfo"):
        assert {severity for severity, _, _ in await said_of(user(refused), orders)} == {UNSEEN}
    assert {severity for severity, _, _ in await said_of(user(keys="other:*"), orders)} == {UNSEEN}


# --- topics -----------------------------------------------------------------------------------------------------------


async def test_a_topic_that_is_missing_or_was_declared_otherwise_is_named(pair: OwnPair, own: RedisSettings) -> None:
    assert await said_of(own, f"missing-{uuid.uuid4()}") == [(RISKS, "topic", "missing")]

    topic = await declare(own, "g", durability=FSYNCED, max_message_bytes=1000, retention=timedelta(days=8))
    assert await said_of(own.model_copy(update={"lanes": 4}), topic) == [
        (RISKS, "max_message_bytes", "1000"),
        (NOTE, "retention", "691200.0"),
        (LOSES, "durability", "fsynced"),
        (NOTE, "lanes", "1"),
    ]
    pair.primary("HSET", TopicKeys(topic).config, "lanes", "3")
    ((severity, setting, found),) = await said_of(own, topic)
    assert (severity, setting) == (LOSES, "topic")
    assert "3 partitions" in found


async def test_groups_and_streams_that_are_missing_are_named(pair: OwnPair) -> None:
    settings = read_settings(pair.url, {"lanes": 2})
    async with open_storage(settings) as storage:
        empty = TopicSpec(await declare(settings))
        assert (RISKS, "groups") in severities(await storage.audit([empty]))
    topic = await declare(settings, "g", "h")
    first, second = (stream_of(topic, lane) for lane in range(2))
    pair.primary("SREM", TopicKeys(topic).groups, "h")
    assert await said_of(settings, topic, "g", "h") == [(RISKS, "group", "not registered")]

    pair.primary("XGROUP", "DESTROY", second, "g")
    assert await said_of(settings, topic) == [(LOSES, "group", f"missing (stream '{second}')")]
    pair.primary("DEL", first)
    assert await said_of(settings, topic, "h") == [
        (LOSES, "streams", f"missing (stream '{first}')"),
        (RISKS, "group", "not registered"),
        (RISKS, "group", "missing"),  # g: somebody may be declaring it at this moment
    ]


async def test_keys_that_expire_or_are_another_programs_are_named_and_the_command_mends_them(
    pair: OwnPair, own: RedisSettings, orders: str
) -> None:
    topic, lane = TopicKeys(orders), ShareKeys(orders, 0, "g")
    pair.primary("ZADD", DEAD_LETTER_INDEX, 1, "a")
    pair.primary("HSET", lane.state, "a", "b")
    for key in (topic.config, topic.groups, lane.stream, lane.state, DEAD_LETTER_INDEX):
        pair.primary("EXPIRE", key, 1000)
    found = await of_setting(own, orders, "expires")
    assert {one.severity for one in found} == {LOSES}
    assert {one.subject for one in found} == {f"topic {orders}", "dead letters"}
    for key in (topic.config, topic.groups, lane.stream, lane.state, DEAD_LETTER_INDEX):
        assert any(key in one.found + one.fix for one in found)
        pair.primary("PERSIST", key)
    run(found[0].fix)

    for key in (topic.members("g"), lane.stream, topic.config):
        pair.primary("SET", key, "somebody's")
        (finding,) = await of_setting(own, orders, "type")
        assert finding.severity is LOSES
        assert key in finding.fix
        assert UNSEEN not in {severity for severity, _, _ in await said_of(own, orders)}
        run(finding.fix)
        assert await of_setting(own, orders, "type") == []
    pair.primary("DEL", DEAD_LETTER_INDEX)


# --- what somebody removed --------------------------------------------------------------------------------------------


async def published(settings: RedisSettings, topic: str, count: int) -> list[str]:
    """Publish so many messages, and return the ids of all entries in the stream."""
    async with open_publisher(settings) as publisher:
        await publisher.send([message(topic, str(number)) for number in range(count)], deadline=soon())
    with Redis(port=settings.addresses[0][1]) as client:
        return [name.decode() for name, _ in client.xrange(stream_of(topic, 0))]


def fetch(pair: OwnPair, topic: str, count: int, *, finished: bool = False) -> None:
    """Fetch entries, as a worker does; they are pending until they are finished."""
    stream = stream_of(topic, 0)
    told = pair.primary("XREADGROUP", "GROUP", "g", "lane", "COUNT", count, "STREAMS", stream, ">")
    if finished:
        pair.primary("XACK", stream, "g", *[name for name, _ in told[0][1]])


@pytest.mark.parametrize(("how", "left"), [("XTRIM", 3), ("XTRIM all", 1), ("XDEL", 5)])
async def test_entries_that_were_removed_unread_are_named_until_somebody_has_seen_to_it(
    pair: OwnPair, own: RedisSettings, orders: str, how: str, left: int
) -> None:
    names, stream = await published(own, orders, 10), stream_of(orders, 0)
    fetch(pair, orders, 4, finished=True)
    if how == "XDEL":
        pair.primary("XDEL", stream, names[6])
    else:
        pair.primary("XTRIM", stream, "MAXLEN", 0 if how == "XTRIM all" else 3)

    (finding,) = await of_setting(own, orders, "unread entries")
    assert (finding.severity, finding.found) == (LOSES, f"removed externally (XTRIM, XDEL) ({stream})")
    run(finding.fix)
    assert await said_of(own, orders) == []
    if how == "XTRIM all":
        await published(own, orders, 1)
    assert len(await drain(own, orders, left, idle=0.3)) == left  # nothing that is there is passed over
    assert await said_of(own, orders) == []


async def test_entries_that_were_removed_before_anything_was_read_may_have_been_older_than_the_group(
    pair: OwnPair, own: RedisSettings
) -> None:
    for deleted, kept in ((True, 10), (False, 3), (True, 3)):
        topic = await declare(own, "g")
        names = await published(own, topic, 10)
        if deleted:
            pair.primary("XDEL", stream_of(topic, 0), names[8])
        pair.primary("XTRIM", stream_of(topic, 0), "MAXLEN", kept)
        (finding,) = await of_setting(own, topic, "unread entries")
        assert finding.severity is RISKS
        run(finding.fix)
        assert await said_of(own, topic) == []


@pytest.mark.parametrize("how", ["XTRIM", "XDEL"])
async def test_entries_that_were_removed_unfinished_are_named(
    pair: OwnPair, own: RedisSettings, orders: str, how: str
) -> None:
    names, stream = await published(own, orders, 5), stream_of(orders, 0)
    fetch(pair, orders, 5)
    pair.primary("XACK", stream, "g", names[1])
    pair.primary("XDEL", stream, names[1])  # finished: nobody misses it
    assert await said_of(own, orders) == []

    pair.primary("XDEL", stream, names[2]) if how == "XDEL" else pair.primary("XTRIM", stream, "MAXLEN", 2)
    (finding,) = await of_setting(own, orders, "unfinished entries")
    assert finding.severity is LOSES
    assert names[2 if how == "XDEL" else 0] in finding.found
    run(finding.fix)
    assert await said_of(own, orders) == []


# --- Sentinels and Clusters -------------------------------------------------------------------------------------------


async def test_sentinels_that_are_away_are_named_and_so_is_a_replica_that_only_they_remember(
    whole: RedisServers,
) -> None:
    settings = read_settings(whole.sentinel_url, {"request_timeout_seconds": 2})
    topic = await declare(settings, "g")
    whole.sentinels[2].kill()
    found = {(one.subject, one.setting): one for one in await audited(settings, topic)}
    assert found[f"sentinel 127.0.0.1:{whole.ports[whole.sentinels[2]].plain}", "answer"].severity is UNSEEN

    whole.sentinels[1].kill()
    with anyio.fail_after(20):  # until the last one has noticed
        while (RISKS, "quorum") not in severities(await audited(settings, topic)):
            await anyio.sleep(0.2)

    (replica,) = [server for server in whole.sentinel_pair if server is not whole.current_primary()]
    replica.kill()
    name = f"127.0.0.1:{whole.ports[replica].plain}"
    found = {(one.subject, one.setting): one for one in await audited(settings, topic)}
    assert found[f"replica {name}", "settings"].severity is UNSEEN
    (finding,) = [one for one in found.values() if one.setting == "replicas online"]
    assert (finding.severity, finding.found) == (LOSES, f"0 ({name} is disconnected)")


async def test_a_cluster_that_lacks_a_part_of_the_data_is_named_and_its_topics_are_unseen(
    own_pair: OwnPair, tmp_path: Path
) -> None:
    (bus_port,) = free_ports(1, PORTS)  # the default, 10,000 above the port, may belong to another server
    more = f"cluster-enabled yes\ncluster-port {bus_port}\ncluster-require-full-coverage yes\n"
    node = OwnServer(tmp_path / "node", own_pair.kind, more)
    try:
        node("CLUSTER ADDSLOTSRANGE", 0, 16_000)
        settings = read_settings(f"redis+cluster://127.0.0.1:{node.port}", {"lanes": 1})
        found = await audited(settings, "orders")
        assert {(LOSES, "cluster_state"), (LOSES, "slots")} <= severities(found)
        assert {one.severity for one in found if one.subject == "topic orders"} == {UNSEEN}

        node("CLUSTER ADDSLOTSRANGE", 16_001, 16_383)
        with anyio.fail_after(20):
            while (LOSES, "cluster_state") in severities(found := await audited(settings, "orders")):
                await anyio.sleep(0.1)
        assert (RISKS, "topic") in severities(found)
    finally:
        node.process.kill()


async def test_an_audit_names_a_slot_whose_move_was_broken_off(whole: RedisServers) -> None:
    """S2: with its keys the topic is elsewhere."""
    settings = read_settings(whole.cluster_url, {"lanes": 1})
    topic = await declare(settings, "g")
    key = TopicKeys(topic).config
    source, _ = holder(whole, key)
    target = next(node for node in primaries(whole) if node is not source)
    with whole.client(source) as here, whole.client(target) as there:
        slot = here.execute_command("CLUSTER KEYSLOT", key)
        there.execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", here.execute_command("CLUSTER MYID"))
        here.execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", there.execute_command("CLUSTER MYID"))
        keys = here.execute_command("CLUSTER GETKEYSINSLOT", slot, 1000)
        migrate(whole, here, target, keys)
        found = await audited(settings, topic)
        here.execute_command("CLUSTER", "SETSLOT", slot, "STABLE")
        migrate(whole, there, source, keys)
        there.execute_command("CLUSTER", "SETSLOT", slot, "STABLE")
    assert str(slot) in {one.found for one in found if one.setting == "slots on their way"}
    assert LOSES not in {one.severity for one in found if topic in one.subject}
