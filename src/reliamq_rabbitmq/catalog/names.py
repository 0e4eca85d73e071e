"""The names and arguments of the queues and exchanges that reliamq declares.

A topic is a fanout exchange with the topic's name, plus a queue with one record that holds the topic's message size
limit. A consumer group is a topic exchange `group@topic`, bound to the topic's exchange. A group's messages are divided
into partitions. Each partition is a quorum queue with a single active consumer, plus a *ledger*
queue with the attempt counts of its messages.

A message's routing key is six bits of its key's hash. The leading bits select the partition, so a publisher need not
know how many partitions a group has. Messages from external publishers may have other routing keys, and go to the first
partition.

An external topic is an exchange or a queue that another system owns. Its routing keys are unrelated to message keys, so
each of its groups has only one partition.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import Any

from reliamq.spi import ConfigurationError, Foreign, TopicSpec, return_topic

DEAD_LETTERS = "reliamq.dead-letters"
"""The name of the dead-letter queue, and of the exchange that routes to it."""
IDENTITY = "reliamq.identity"
METADATA = "reliamq.metadata"
DELAYS = "reliamq.delays"
DELAYS_OVER = f"{DELAYS}/over"
"""The exchange for messages whose delay has expired. The header `DESTINATION_HEADER` names the destination queue."""
DELAYS_RETURN = f"{DELAYS}/return"
"""Like `DELAYS_OVER`, but routes a message to the dead-letter queue if its destination is gone. The broker would
otherwise retry it forever, and it forwards at most 32 messages at a time for all topics together.
"""
DEAD_LETTER_FALLBACK_HEADER = "reliamq-or-dies"
"""The header that routes a message through `DELAYS_RETURN`."""
YES = "yes"
DESTINATION_HEADER = "reliamq-lane"
DELAY_QUEUE_COUNT = 23
"""The number of delay queues. Together they can hold a message for 97 days."""
GROUP_SIZE = "x-quorum-initial-group-size"
ROUTING_KEY_BITS = 6
PARTITION_COUNTS = tuple(1 << bits for bits in range(ROUTING_KEY_BITS + 1))
ROUTING_KEYS = tuple(".".join(f"{number:0{ROUTING_KEY_BITS}b}") for number in range(1 << ROUTING_KEY_BITS))
VALID_NAME = re.compile(r"[a-zA-Z0-9_.:#,+-]*")
VALID_QUEUE_NAME = re.compile(r"[a-zA-Z0-9_.:#,+@/ -]{1,255}")
MAX_ROUTE_BYTES = 255
RESERVED_PREFIX = "amq."
MAX_EXCHANGE_NAME_LENGTH = 127
"""The limits of pamqp, which is stricter than RabbitMQ (255 bytes of UTF-8)."""
MAX_COMBINED_NAME_LENGTH = MAX_EXCHANGE_NAME_LENGTH - len("@/lanes/64")
NO_DELIVERY_LIMIT = 1_000_000_000
"""RabbitMQ 4 drops a message after 20 deliveries by default, and earlier versions have no value for "unlimited"."""


def check_names(topic: str, group: str = "", *, is_external: bool = False) -> None:
    """Validate the names of a topic and a group.

    Args:
        topic: The topic's name.
        group: The group's name, or empty to check only the topic.
        is_external: Whether the topic is external, in which case it may be one of RabbitMQ's predeclared exchanges.

    Raises:
        ConfigurationError: RabbitMQ or its client library would reject a name.
    """
    for kind, name in (("topic", topic), ("group", group)):
        if name.startswith(RESERVED_PREFIX) and not (is_external and kind == "topic"):
            raise ConfigurationError(f"{kind} '{name}': RabbitMQ reserves names that begin with '{RESERVED_PREFIX}'")
        if not VALID_NAME.fullmatch(name):
            raise ConfigurationError(f"{kind} '{name}': the AMQP client allows only letters, digits and -_.:#,+")

    if (length := len(topic) + len(group)) > MAX_COMBINED_NAME_LENGTH:
        raise ConfigurationError(
            f"topic '{topic}' and group '{group}' have {length} characters; "
            f"the AMQP client allows at most {MAX_COMBINED_NAME_LENGTH}"
        )


def check_specs(topics: Iterable[TopicSpec]) -> None:
    """Raise ConfigurationError if RabbitMQ does not accept the name or an option of a topic or a group."""
    for spec in topics:
        for group in ("", *(group.name for group in spec.groups)):
            check_names(spec.name, group, is_external=spec.foreign is not None)
        if spec.foreign is not None:
            _check_external(spec.name, spec.foreign)
        if spec.partitions is not None:
            check_partition_count(spec.name, spec.partitions)


def check_partition_count(topic: str, count: int) -> None:
    """Raise ConfigurationError unless a topic's groups can have this number of partitions."""
    if count not in PARTITION_COUNTS:
        allowed = ", ".join(map(str, PARTITION_COUNTS))
        raise ConfigurationError(f"topic '{topic}': RabbitMQ does not support {count} partitions; use one of {allowed}")


def _check_external(topic: str, external: Foreign) -> None:
    if external.queue is not None and not VALID_QUEUE_NAME.fullmatch(external.queue):
        allowed = "up to 255 letters, digits, spaces and -_.:#,+@/"
        raise ConfigurationError(f"topic '{topic}': queue '{external.queue}': the AMQP client allows {allowed}")
    if any(len(route.encode()) > MAX_ROUTE_BYTES for route in external.routes):
        raise ConfigurationError(f"topic '{topic}': RabbitMQ allows routes of at most {MAX_ROUTE_BYTES} bytes")


def routes_of(external: Foreign) -> tuple[str, ...]:
    """Return the binding keys with which a group is bound to an external exchange."""
    return external.routes or ("#",)


def facts_queue(topic: str) -> str:
    """Return the name of the queue that stores a topic's message size limit and the names of its groups."""
    return f"{topic}/facts"


def group_exchange(topic: str, group: str) -> str:
    """Return the name of the exchange that routes a group's messages to its partitions."""
    return f"{group}@{topic}"


def partition_queue(topic: str, group: str, partition: int) -> str:
    """Return the name of the queue with one partition's messages. Partitions are numbered from 0."""
    return f"{group}@{topic}/{partition}"


def source_queue(topic: str, group: str, partition: int, external: Foreign | None) -> str:
    """Return the name of the queue that a partition consumes: the external queue, if any, or `partition_queue`."""
    return partition_queue(topic, group, partition) if external is None or external.queue is None else external.queue


def ledger_queue(topic: str, group: str, partition: int) -> str:
    """Return the name of the queue with the attempt counts of a partition's messages."""
    return f"{group}@{topic}/{partition}/ledger"


def group_queues(topic: str, group: str, partitions: int) -> list[str]:
    """Return the names of the ledger and the queue of each partition."""
    return [name(topic, group, number) for number in range(partitions) for name in (ledger_queue, partition_queue)]


def checkpoint_queue(topic: str, group: str) -> str:
    """Return the name of the queue with a group's checkpoints. Workers may declare names with this prefix."""
    return f"reliamq.checkpoints/{group}@{topic}"


def partition_count_exchange(topic: str, group: str, partitions: int) -> str:
    """Return the name of an unused exchange whose name records how many partitions a group has."""
    return f"{group}@{topic}/lanes/{partitions}"


def sorting_exchange(topic: str, group: str) -> str:
    """Return the name of the exchange that forwards a message to `others_exchange` if it matches no partition."""
    return f"{group}@{topic}/sorting"


def others_exchange(topic: str, group: str) -> str:
    """Return the name of the exchange for messages that external publishers send with their own routing keys."""
    return f"{group}@{topic}/others"


def members_exchange(topic: str, group: str) -> str:
    """Return the name of the exchange on which a group's consumers announce themselves."""
    return f"{group}@{topic}/members"


def tombstone_exchange(topic: str, group: str, number: int) -> str:
    """Return the name of an unused exchange that records a deletion of a group. Deletions are numbered from 0."""
    return f"{group}@{topic}/gone/{number}"


def groups_among(exchanges: Iterable[str], topic: str) -> frozenset[str]:
    """Return the groups of a topic whose `members_exchange` or `partition_count_exchange` is among these."""
    pattern = re.compile(rf"([^@/]+)@{re.escape(topic)}/(?:members|lanes/\d+)")
    return frozenset(match[1] for name in exchanges if (match := pattern.fullmatch(name)))


def with_return_topic(topic: str, group: str = "") -> list[str]:
    """Return a topic, and the return topic that it has if it is external, unless that name is too long to exist."""
    return [name for name in (topic, return_topic(topic)) if len(name) + len(group) <= MAX_COMBINED_NAME_LENGTH]


def return_address(queue: str, deletions: int) -> str:
    """Return the `DESTINATION_HEADER` for a queue, given how often a group of the same name was deleted before."""
    return f"{queue}#{deletions}" if deletions else queue


def delay_queue(step: int) -> str:
    """Return the name of the delay queue with a TTL of 2 ** step seconds, which is also that of its exchange."""
    return f"{DELAYS}/{step}"


def delay_queue_arguments(step: int, replicas: int) -> Mapping[str, Any]:
    """Return the arguments of the delay queue with a TTL of 2 ** step seconds."""
    return {
        **quorum_arguments(replicas, single_consumer=False),
        "x-message-ttl": 1000 << step,
        "x-dead-letter-exchange": delay_queue(step - 1) if step else DELAYS_OVER,
        "x-dead-letter-strategy": "at-least-once",
    }


def shared_queues(replicas: int) -> Mapping[str, Mapping[str, Any]]:
    """Return the arguments of each queue that all topics share, by name."""
    steps = {delay_queue(step): delay_queue_arguments(step, replicas) for step in range(DELAY_QUEUE_COUNT)}
    return {DEAD_LETTERS: quorum_arguments(replicas), **steps}


def partition_binding_key(partition: int, partitions: int) -> str:
    """Return the binding key of partition number `partition` in a group with `partitions` partitions."""
    bits = partitions.bit_length() - 1
    return ".".join([*f"{partition:0{bits}b}", "#"]) if bits else "#"


def routing_key(key: bytes) -> str:
    """Return the routing key for a message's key, which is the same in every process and version of reliamq."""
    return ROUTING_KEYS[blake2b(key, digest_size=1).digest()[0] & (len(ROUTING_KEYS) - 1)]


def quorum_arguments(replicas: int, *, single_consumer: bool = True) -> Mapping[str, Any]:
    """Return the arguments of a quorum queue that never drops a message.

    Args:
        replicas: The initial number of members.
        single_consumer: Whether to enable single active consumer.
    """
    arguments: dict[str, Any] = {
        "x-queue-type": "quorum",
        GROUP_SIZE: replicas,
        "x-delivery-limit": NO_DELIVERY_LIMIT,
        "x-overflow": "reject-publish",
    }
    if single_consumer:
        arguments["x-single-active-consumer"] = True
    return arguments
