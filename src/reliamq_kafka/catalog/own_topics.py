"""Creates reliamq's own topics on Kafka, and defines their settings and those of declared topics.

reliamq's own topics must be as safe as the topics of messages, so they get as many replicas.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import partial

from aiokafka.admin import NewTopic
from aiokafka.errors import InvalidConfigurationError, InvalidReplicationFactorError, PolicyViolationError

from reliamq.spi import ConfigurationError
from reliamq_kafka.catalog.permissions import lacking_to_use, not_permitted
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin, Partition

__all__ = [
    "CHECKPOINTS_TOPIC",
    "DEAD_LETTERS_TOPIC",
    "DELAYS_TOPIC",
    "GROUPS_TOPIC",
    "KEPT",
    "LARGEST_CHECKPOINTS",
    "LARGEST_RECORD",
    "LOG",
    "PARTITIONS",
    "POLICIES",
    "TABLE",
    "check_topic_name",
    "copies",
    "create_checkpoints",
    "create_delays",
    "create_own_topic",
    "is_as_declared",
]

GROUPS_TOPIC = "reliamq.groups"
DEAD_LETTERS_TOPIC = "reliamq.dead-letters"
DELAYS_TOPIC = "reliamq.delays"
CHECKPOINTS_TOPIC = "reliamq.checkpoints"
TABLE, LOG = "compact", "delete"
POLICIES: Mapping[str, str] = {GROUPS_TOPIC: TABLE, DEAD_LETTERS_TOPIC: TABLE, DELAYS_TOPIC: LOG}
"""The `cleanup.policy` of each own topic."""
KEPT: Mapping[str, str] = {"retention.ms": "-1", "retention.bytes": "-1", "message.timestamp.type": "LogAppendTime"}
"""With these settings Kafka removes nothing from a topic by itself."""
DECLARED: Mapping[str, str] = {"cleanup.policy": LOG, **KEPT, "unclean.leader.election.enable": "false"}
"""The settings of every declared topic, without two numbers that depend on the declaration."""
PARTITIONS = 20
"""Of the topic of delays: one for each wait from 2⁰ to 2¹⁹ seconds (six days).  A longer delay goes round again."""
LARGEST_RECORD = 99 * 1024 * 1024
"""A request to Kafka may have 100 MiB, so a record that fits into any topic also fits into reliamq's own ones."""

SEGMENT_BYTES, SEGMENT_MILLISECONDS = 128 * 1024 * 1024, 24 * 3600 * 1000
"""The files are small, because Kafka never removes the newest one of a partition; each must hold the largest record."""
LARGEST_CHECKPOINTS = 512 * 1024
CHECKPOINT_SEGMENTS = {"segment.bytes": str(1024 * 1024), "segment.ms": str(3600 * 1000)}
"""Kafka does not compact the newest segment, and a starting worker reads the whole topic."""
PERMITTED_BYTES = (20 * 1024 * 1024, 8 * 1024 * 1024)
"""The largest `max.message.bytes` of hosted clusters (Confluent Cloud: dedicated ones, and all others)."""


def check_topic_name(name: str) -> None:
    """Raise ConfigurationError if Kafka does not allow this name for a topic."""
    if not re.fullmatch(r"[a-zA-Z0-9._-]+", name) or name in (".", ".."):
        raise ConfigurationError(f"topic '{name}': Kafka's names are made of a-z, A-Z, 0-9, '.', '_' and '-'")


def is_as_declared(settings: Mapping[str, str]) -> bool:
    """Return whether a topic has exactly the settings that reliamq gives to declared topics.

    settings: only those that were set for the topic itself, without the cluster's defaults.
    """
    return settings.keys() == {*DECLARED, "min.insync.replicas", "max.message.bytes"} and (
        DECLARED.items() <= settings.items()
    )


def copies(settings: KafkaSettings, replicas: int) -> dict[str, str]:
    """Return the topic settings that keep confirmed records on several replicas.  replicas: how many the topic has."""
    return {
        "min.insync.replicas": str(min(settings.min_insync_replicas, replicas)),
        "unclean.leader.election.enable": "false",
    }


async def create_own_topic(
    admin: Admin,
    settings: KafkaSettings,
    name: str,
    partitions: int,
    configs: Mapping[str, str],
    *,
    may_have_fewer_copies: bool = True,
) -> Sequence[Partition]:
    """Create one of reliamq's own topics if it does not exist, and return its partitions once it can be written.

    configs: the topic's settings, without those that `copies` returns.
    may_have_fewer_copies: create it even if there are too few brokers for all its replicas.  False: return no
        partitions then.
    Raises NotPermitted, BrokerUnavailable, and KafkaError if the cluster refuses the topic.
    """
    seen, cluster = await admin.seen([name])
    if missing := lacking_to_use(name, seen[name], cluster):
        raise not_permitted(settings, missing)
    if not seen[name].exists:
        try:
            await _create(admin, name, partitions, settings.replication_factor, settings, configs)
        except InvalidReplicationFactorError:
            if not may_have_fewer_copies:
                return ()
            # It never gets more replicas by itself
            await _create(admin, name, partitions, len(await admin.brokers()), settings, configs)
    return await admin.led_partitions(name)


async def create_delays(
    admin: Admin, settings: KafkaSettings, name: str = DELAYS_TOPIC, *, may_have_fewer_copies: bool = True
) -> int:
    """Create the topic in which retries with long delays wait, and return how many partitions it has.

    may_have_fewer_copies: as in `create_own_topic`.
    """
    configs = {
        "cleanup.policy": LOG,
        **KEPT,
        "max.message.bytes": str(LARGEST_RECORD),
        "segment.bytes": str(SEGMENT_BYTES),
        "segment.ms": str(SEGMENT_MILLISECONDS),
    }
    made = await create_own_topic(
        admin, settings, name, PARTITIONS, configs, may_have_fewer_copies=may_have_fewer_copies
    )
    return len(made)


async def create_checkpoints(admin: Admin, settings: KafkaSettings, *, may_have_fewer_copies: bool) -> bool:
    """Create the topic of checkpoints if it is missing, and return whether it exists.

    Arguments and errors are those of `create_own_topic`.
    """
    create = partial(
        create_own_topic, admin, settings, CHECKPOINTS_TOPIC, 1, may_have_fewer_copies=may_have_fewer_copies
    )
    configs = {
        "cleanup.policy": TABLE,
        "max.message.bytes": str(LARGEST_CHECKPOINTS),
        "message.timestamp.type": "LogAppendTime",
    }

    try:
        return bool(await create({**configs, **CHECKPOINT_SEGMENTS}))
    except (PolicyViolationError, InvalidConfigurationError):  # hosted clusters require larger segments
        return bool(await create(configs))


async def _create(
    admin: Admin, name: str, partitions: int, replicas: int, settings: KafkaSettings, configs: Mapping[str, str]
) -> None:
    """Create a topic, with a lower limit for the size of messages if the cluster refuses the given one."""
    asked = int(configs["max.message.bytes"])
    sizes = [asked, *(size for size in PERMITTED_BYTES if size < asked)]
    for size in sizes:
        given = {**copies(settings, replicas), **configs, "max.message.bytes": str(size)}
        try:
            await admin.create(NewTopic(name, partitions, replicas, topic_configs=given))
        except (PolicyViolationError, InvalidConfigurationError):  # the second is Redpanda's
            if size == sizes[-1]:
                raise
        else:
            return
