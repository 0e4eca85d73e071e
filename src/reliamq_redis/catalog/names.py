"""The names of all keys that reliamq uses in Redis.

A topic has one stream per partition, and the hash of a message's key selects the stream. A stream and its related keys
have the same hash tag (the text in braces), so a Cluster keeps them in one slot and a script can change them
atomically.
"""

from __future__ import annotations

import json
import re
from functools import lru_cache
from hashlib import blake2b

from reliamq.spi import ProcessedId

__all__ = [
    "DEAD_LETTER_PREFIX",
    "IDENTITY",
    "METADATA",
    "PARTITION_COUNTS",
    "PREFIX",
    "PartitionKeys",
    "TopicKeys",
    "external_config_name",
    "lease_of",
    "lock_of",
    "slot_of",
    "stream_of",
]

PREFIX = "reliamq:"
DEAD_LETTER_PREFIX = PREFIX + "{dead-letters}"
IDENTITY = PREFIX + "identity:{broker}"
METADATA = PREFIX + "metadata:{broker}"
SLOTS = 64
PARTITION_COUNTS = tuple(1 << bits for bits in range(7))
ESCAPES = str.maketrans({"%": "%25", "{": "%7B", "}": "%7D"})


def _tagged(name: str, prefix: str = PREFIX) -> str:
    """Return `prefix` followed by `name` as a hash tag."""
    # A Cluster hashes only the text in the first pair of braces, so braces in the name are escaped
    return prefix + "{" + name.translate(ESCAPES) + "}"


class TopicKeys:
    """The keys of a topic.

    Attributes:
        config: A hash with the declared configuration.
        groups: A set with the names of the declared consumer groups.
    """

    def __init__(self, topic: str) -> None:
        self.config = _tagged(topic)
        self.groups = f"{self.config}:groups"

    def members(self, group: str) -> str:
        """Return the key of the sorted set of a group's consumers, scored by the expiry of their heartbeats."""
        return f"{self.config}:members:{group}"


class PartitionKeys:
    """The keys of one partition for one consumer group. With `is_external`, the topic is the key of an external stream.

    Attributes:
        stream: The messages, which all groups read.
        consumer_group: The name of the consumer group on the stream.
        state: A hash with the owner, lease, fencing token and checkpoint of the partition, or the group's tombstone.
        attempts: A hash with the attempt state of pending entries, by entry id.
        delayed: A sorted set with the due times of postponed retries, which wait outside the stream.
        waiting: A hash with the entries of those retries.
    """

    def __init__(self, topic: str, partition_number: int, group: str, *, is_external: bool = False) -> None:
        self.topic = topic
        self.partition_number = partition_number
        self.group = group
        self.stream = topic if is_external else stream_of(topic, partition_number)
        self.consumer_group = PREFIX + group if is_external else group  # the stream's owner may use the same group name

        prefix = _external_prefix(topic) if is_external else self.stream
        self.state = f"{prefix}:state:{group}"
        self.attempts = f"{prefix}:attempts:{group}"
        self.delayed = f"{prefix}:delayed:{group}"
        self.waiting = f"{prefix}:waiting:{group}"


def _external_prefix(stream: str) -> str:
    """Return a key prefix that hashes to the same Cluster slot as an external stream."""
    return f"{PREFIX}foreign:{stream}" if re.search("{.+}", stream) else f"{PREFIX}foreign:{{{stream}}}"


def external_config_name(topic: str) -> str:
    """Return the name under which an external topic's configuration is stored. It is not a valid topic name."""
    return f"foreign/{topic}"


@lru_cache(maxsize=10_000)  # called on the publishing path
def stream_of(topic: str, partition_number: int) -> str:
    """Return the key of a partition's stream. Partitions are numbered from 0."""
    return _tagged(f"{topic}/{partition_number}")


def slot_of(key: bytes) -> int:
    """Hash a message key to 0-63, which selects its partition. The result must be the same in every version."""
    return blake2b(key, digest_size=1).digest()[0] % SLOTS


def lease_of(identity: ProcessedId) -> str:
    """Return the Redis key for the lease of an effect."""
    parts = [identity.topic, identity.group, identity.message_type, identity.message_id]
    return _tagged(json.dumps(parts, separators=(",", ":")), f"{PREFIX}lease:")


def lock_of(name: str) -> str:
    """Return the Redis key for a lock."""
    return _tagged(json.dumps(name), f"{PREFIX}lock:")
