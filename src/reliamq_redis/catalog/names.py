"""The names of all keys that reliamq uses in Redis.

The messages of a topic are spread over several streams; the setting `lanes` says how many.  The hash of a message's
key decides which stream it goes to.  The names of a stream and of everything that belongs to it have the same text in
braces.  So a Cluster keeps them on one node, and one script can change them in one step.
"""

from __future__ import annotations

import json
import re
from functools import lru_cache
from hashlib import blake2b

from reliamq.spi import ProcessedId

__all__ = ["DEAD", "LANE_COUNTS", "ShareKeys", "TopicKeys"]
__all__ += ["foreign_facts", "lease_of", "lock_of", "slot_of", "stream_of"]

PREFIX = "reliamq:"
DEAD = PREFIX + "{dead-letters}"
SLOTS = 64
LANE_COUNTS = tuple(1 << bits for bits in range(7))
ESCAPES = str.maketrans({"%": "%25", "{": "%7B", "}": "%7D"})


def _tagged(name: str, prefix: str = PREFIX) -> str:
    """Return the prefix, then the name in braces."""
    # A Cluster chooses a key's node by the text in its first braces, so there must be no others in the name
    return prefix + "{" + name.translate(ESCAPES) + "}"


class TopicKeys:
    """A topic's Redis keys.  facts: a hash with its declared values.  groups: a set with the names of its groups."""

    def __init__(self, topic: str) -> None:
        self.facts = _tagged(topic)
        self.groups = f"{self.facts}:groups"

    def members(self, group: str) -> str:
        """Return the key of the sorted set of a group's members, each with the time at which it counts as gone."""
        return f"{self.facts}:members:{group}"


class ShareKeys:
    """The Redis keys of one share: one stream of a topic, for one group.

    stream: the messages, which all groups read.  state: a hash that says which member has the share.
    attempts: a hash with the attempts at each message.
    delayed: when each message that waits outside the stream is due for its retry.  waiting: these messages.
    consumers: the name of the group on the stream.  foreign: the topic is the key of another program's stream.
    """

    def __init__(self, topic: str, lane: int, group: str, *, foreign: bool = False) -> None:
        self.topic, self.lane, self.group = topic, lane, group
        self.stream = topic if foreign else stream_of(topic, lane)
        self.consumers = PREFIX + group if foreign else group  # the other program may have a group of the same name
        beside = _beside(topic) if foreign else self.stream
        self.state = f"{beside}:state:{group}"
        self.attempts = f"{beside}:attempts:{group}"
        self.delayed = f"{beside}:delayed:{group}"
        self.waiting = f"{beside}:waiting:{group}"


def _beside(stream: str) -> str:
    """Return how keys of reliamq begin that a Cluster keeps on the same node as another program's stream."""
    return f"{PREFIX}foreign:{stream}" if re.search("{.+}", stream) else f"{PREFIX}foreign:{{{stream}}}"


def foreign_facts(topic: str) -> str:
    """Return the name under which the values of a foreign topic are declared.  No topic can have that name."""
    return f"foreign/{topic}"


@lru_cache(maxsize=10_000)  # a publisher asks for every message
def stream_of(topic: str, lane: int) -> str:
    """Return the Redis key of one stream of a topic.  lane: the number of the stream, from 0."""
    return _tagged(f"{topic}/{lane}")


def slot_of(key: bytes) -> int:
    """Return the number, 0 to 63, by which a message's key gets its stream: the same in every process and version."""
    return blake2b(key, digest_size=1).digest()[0] % SLOTS


def lease_of(identity: ProcessedId) -> str:
    """Return the Redis key for the lease of an effect."""
    parts = [identity.topic, identity.group, identity.message_type, identity.message_id]
    return _tagged(json.dumps(parts, separators=(",", ":")), f"{PREFIX}lease:")


def lock_of(name: str) -> str:
    """Return the Redis key for a lock."""
    return _tagged(json.dumps(name), f"{PREFIX}lock:")
