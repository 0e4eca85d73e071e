"""Stores the configuration of topics, and creates their streams and consumer groups."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from shlex import quote
from typing import Any

from redis.exceptions import ResponseError

from reliamq.parts.data_loss import report_data_loss
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.tasks import gather_all
from reliamq.runtime.text import describe_duration
from reliamq.spi import BrokerUnavailable, ConfigurationError, Durability, Finding, GroupSpec, Severity, TopicSpec
from reliamq_redis.catalog.names import PARTITION_COUNTS, TopicKeys, stream_of
from reliamq_redis.scripts import script
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.errors import CLIENT_ERRORS
from reliamq_redis.wire.records import pairs_of
from reliamq_redis.wire.servers import Servers

__all__ = [
    "Declaration",
    "TopicCache",
    "TopicConfig",
    "check_partition_count",
    "compare_config",
    "compare_partitions",
    "create_groups",
    "create_stream_groups",
    "declare_topic",
    "parse_declaration",
    "read_config",
    "read_declared_groups",
    "read_stream_groups",
    "read_topic",
    "restore_topic",
]

logger = logging.getLogger("reliamq.redis")

DECLARE = script("declare_topic")
READ = script("read_topic")
Declaration = Sequence[Sequence[bytes]]
"""The reply of `read_topic.lua`."""

CACHE_REFRESH_SECONDS = 5.0
"""How often cached configurations are reloaded, because a topic can be deleted and declared again."""

DECLARED_LOWER = "The topic was first declared with a lower value, which applies to all its clients."
DECLARED_DIFFERENTLY = "The topic keeps the value of its first declaration; no messages are lost."
COMPARED_SETTINGS = (  # the name in findings, the attribute of TopicConfig, and the consequence of a lower value
    ("max_message_bytes", "max_message_bytes", "Larger messages are rejected."),
    ("retention", "retention_seconds", "A new consumer group receives less history."),
    ("durability", "durability", "Confirmed messages are less durable."),
)


@dataclass(frozen=True, slots=True)
class TopicConfig:
    """The configuration from a topic's first declaration. Later declarations do not change it.

    Attributes:
        added_partitions: How many of the partitions were added later.
    """

    partition_count: int
    max_message_bytes: int
    retention_seconds: float
    durability: Durability
    added_partitions: int = 0

    @property
    def initial_partition_count(self) -> int:
        """The number of partitions with which the topic was created."""
        return self.partition_count - self.added_partitions

    @classmethod
    def from_spec(cls, spec: TopicSpec, default_partitions: int) -> TopicConfig:
        """Return the configuration that an application requests. Raises `ConfigurationError` if it is invalid."""
        partition_count = default_partitions if spec.foreign else spec.partitions or default_partitions
        check_partition_count(spec.name, partition_count)
        return cls(partition_count, spec.max_message_bytes, spec.retention.total_seconds(), spec.durability)

    def fields(self) -> dict[str, str]:
        """Return the fields of the hash that stores the configuration."""
        return {
            "lanes": str(self.partition_count),
            "max-message-bytes": str(self.max_message_bytes),
            "retention-seconds": str(self.retention_seconds),
            "durability": self.durability.name.lower(),
        }

    @classmethod
    def read(cls, reply: Sequence[bytes] | dict[bytes, bytes]) -> TopicConfig | None:
        """Parse an `HGETALL` reply, or return None if it is empty. Raises `ValueError` or `KeyError` if invalid."""
        fields = {name: value.decode() for name, value in pairs_of(reply).items()}
        if not fields:
            return None

        partition_count = int(fields["lanes"])
        if partition_count not in PARTITION_COUNTS:
            raise ValueError(f"{partition_count} partitions")

        return cls(
            partition_count,
            int(fields["max-message-bytes"]),
            float(fields["retention-seconds"]),
            Durability[fields["durability"].upper()],
            max(0, partition_count - int(fields.get("initial-lanes", partition_count))),
        )


def check_partition_count(topic: str, count: int) -> None:
    """Raise `ConfigurationError` if a topic cannot have this many partitions."""
    if count not in PARTITION_COUNTS:
        allowed = ", ".join(map(str, PARTITION_COUNTS))
        raise ConfigurationError(f"topic '{topic}': on Redis, partitions must be one of {allowed}, not {count}")


async def declare_topic(servers: Servers, topic: str, config: TopicConfig, groups: Sequence[str]) -> TopicConfig:
    """Store a topic's configuration and group names unless they exist, and return the effective configuration."""
    found, declared = await asyncio.gather(read_config(servers, topic), read_declared_groups(servers, topic))
    if found is not None and declared >= set(groups):
        return found

    keys = TopicKeys(topic)
    fields = [part for pair in config.fields().items() for part in pair]
    reply = await servers.run(DECLARE, [keys.config, keys.groups], [len(fields), *fields, *groups])
    return TopicConfig.read(reply) or config


async def restore_topic(servers: Servers, topic: str, config: TopicConfig, groups: Collection[str]) -> TopicConfig:
    """Declare a lost topic again, and return its configuration. Its groups start at the first entry."""
    specs = [GroupSpec(group) for group in sorted(groups)]

    # The configuration is stored last, so that the topic still counts as lost if this is interrupted
    await create_groups(servers, topic, config.partition_count, specs)
    stored = await declare_topic(servers, topic, config, sorted(groups))
    if stored.partition_count > config.partition_count:  # another process declared it first, with other settings
        await create_groups(servers, topic, stored.partition_count, specs)
    return stored


async def create_groups(servers: Servers, topic: str, partition_count: int, groups: Sequence[GroupSpec]) -> None:
    """Create the missing streams of a topic, and the missing groups on each of its streams."""
    streams = [stream_of(topic, number) for number in range(partition_count)]
    await gather_all(create_stream_groups(servers, stream, groups) for stream in streams)


async def create_stream_groups(servers: Servers, stream: str, groups: Sequence[GroupSpec]) -> None:
    """Create the missing groups on one stream, and the stream if it is missing."""
    existing = await read_stream_groups(servers, stream)
    for group in groups:
        if group.name not in existing:
            start = "0" if group.start == "earliest" else "$"
            await _call(servers, "BUSYGROUP", "XGROUP CREATE", stream, group.name, start, "MKSTREAM")


async def read_stream_groups(servers: Servers, stream: str) -> dict[str, dict[str, Any]]:
    """Return `XINFO GROUPS` by group name. The result is empty if the stream does not exist."""
    reply = await _call(servers, "no such key", "XINFO GROUPS", stream)
    return {info["name"].decode(): info for info in map(pairs_of, reply)}


async def _call(servers: Servers, ignored_error: str, command: str, stream: str, *arguments: str) -> Any:
    """Run a command on a stream. An error that contains `ignored_error` becomes an empty reply."""
    try:
        return await servers.call(stream, command, stream, *arguments)
    except ResponseError as error:
        if ignored_error not in str(error):
            raise
        return ()


async def read_config(servers: Servers, topic: str) -> TopicConfig | None:
    """Return a topic's configuration, or None if it is not declared.

    Raises the errors of `Servers.call`, and `ValueError` or `KeyError` if the stored configuration is invalid.
    """
    key = TopicKeys(topic).config
    return TopicConfig.read(await servers.call(key, "HGETALL", key))


async def read_topic(servers: Servers, topic: str) -> Declaration:
    """Return a topic's configuration and groups in one round trip. `parse_declaration` decodes them."""
    keys = TopicKeys(topic)
    reply: Declaration = await servers.run(READ, [keys.config, keys.groups], [])
    return reply


def parse_declaration(declaration: Declaration) -> tuple[TopicConfig | None, frozenset[str]]:
    """Return what `read_config` and `read_declared_groups` would. Raises `ValueError` or `KeyError` if invalid."""
    fields, names = declaration
    return TopicConfig.read(fields), frozenset(name.decode() for name in names)


async def read_declared_groups(servers: Servers, topic: str) -> frozenset[str]:
    """Return the names of the groups that were declared for a topic."""
    key = TopicKeys(topic).groups
    names: Any = await servers.call(key, "SMEMBERS", key)
    return frozenset(name.decode() for name in names)


def compare_config(topic: str, stored: TopicConfig, requested: TopicConfig) -> Iterator[Finding]:
    """Yield a finding for each setting, other than `partitions`, whose stored value differs from the requested one."""
    key = quote(TopicKeys(topic).config)
    fields = requested.fields()

    for setting, attribute, consequence in COMPARED_SETTINGS:
        found = getattr(stored, attribute)
        wanted = getattr(requested, attribute)
        if found == wanted:
            continue

        if found < wanted:
            # Publishers wait for the stored durability, so a lower one would confirm messages that can still be lost
            severity = Severity.LOSES if setting == "durability" else Severity.RISKS
            why = f"{DECLARED_LOWER} {consequence}"
            field = attribute.replace("_", "-")
            fix = f"Run on its primary: HSET {key} {field} {fields[field]}"
        else:
            severity = Severity.NOTE
            why = DECLARED_DIFFERENTLY
            fix = f"Use the same '{setting}' in all clients of the topic."

        describe = describe_duration if setting == "retention" else _format
        yield Finding(severity, f"topic {topic}", setting, describe(found), describe(wanted), why, fix, "S1")


def compare_partitions(settings: RedisSettings, spec: TopicSpec, count: int) -> Iterator[Finding]:
    """Yield a finding if a topic's number of partitions differs from one that the application has chosen."""
    configured = settings.lanes if "lanes" in settings.model_fields_set else None
    wanted = spec.partitions or configured
    if wanted is None or count == wanted or spec.partitions == 1:  # schedule topics used to have the default number
        return

    if count < wanted:
        why = "The number applies only to a new topic, and limits how many workers of a group can consume it."
        fix = f"Run: reliamq repartition MODULE:APP {quote(spec.name)} --partitions {wanted}"
    else:
        why = "A topic cannot lose partitions; no messages are lost."
        fix = f"Declare the topic with partitions={count}."

    problem = f"the number of partitions is {count}, but should be {wanted}"
    # "lanes" is the released name of `partitions`, which is part of the audit's JSON output
    yield Finding(
        Severity.NOTE, f"topic {spec.name}", "lanes", str(count), str(wanted), why, fix, "S1", problem=problem
    )


def _format(value: object) -> str:
    return getattr(value, "name", str(value)).lower()


class TopicCache:
    """Caches topic configurations, so that publishing rarely has to read them.

    Attributes:
        cached: The configurations by topic.
    """

    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self.cached: dict[str, TopicConfig] = {}
        self._last_seen: dict[str, tuple[TopicConfig, frozenset[str]]] = {}  # with the groups; never evicted
        self._lost: set[str] = set()
        self._failure_log = OutageLog(logger)

    async def load(self, topic: str) -> TopicConfig | None:
        """Call `read_config` and cache the result."""
        servers = self._servers
        config, groups = await asyncio.gather(read_config(servers, topic), read_declared_groups(servers, topic))
        if config is None:
            self.cached.pop(topic, None)
        else:
            self._last_seen[topic] = config, groups
            self._lost.discard(topic)
            self.cached[topic] = config
        return config

    async def load_or_restore(self, topic: str) -> TopicConfig | None:
        """Like `load`, but if the topic existed and is gone, report the loss and declare it again."""
        config = await self.load(topic)
        if config is not None or topic not in self._last_seen:
            return config

        if topic not in self._lost:
            self._lost.add(topic)
            report_data_loss(logger, f"topic '{topic}'", "the topic is gone; declaring it again")

        await restore_topic(self._servers, topic, *self._last_seen[topic])
        return await self.load(topic)

    async def load_together(self, topics: Collection[str]) -> None:
        """Load several configurations in one round trip. An error is logged, and the cached value stays."""
        await gather_all(map(self._try_load, topics))

    async def refresh_forever(self) -> None:
        """Reload the cached configurations periodically, until cancelled."""
        while True:
            await asyncio.sleep(CACHE_REFRESH_SECONDS)
            await self.load_together(tuple(self.cached))

    async def _try_load(self, topic: str) -> None:
        try:
            await self.load(topic)
        except (ResponseError, ValueError, KeyError) as error:
            self._failure_log.warning("cannot load the configuration of topic '%s': %r", topic, error)
        except (*CLIENT_ERRORS, BrokerUnavailable) as error:  # publishing reports an outage
            logger.debug("cannot load the configuration of topic '%s': %r", topic, error)
