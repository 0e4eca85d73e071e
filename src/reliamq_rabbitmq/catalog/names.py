"""Names the queues and exchanges that reliamq declares, and gives the arguments for declaring them.

A topic is a fanout exchange with the topic's name.  Beside it is a queue with one message, which says how large the
messages of the topic may be.  A group is an exchange `group@topic`, bound to the exchange of the topic.  The messages
of a group are divided into shares.  Each share is a quorum queue with a single active consumer.

The routing key of a message is six binary digits of its key's hash.  The first few of these digits decide which share
gets the message, so a publisher need not know how many shares a group has.  Messages of other programs may have other
routing keys, and then arrive in the first share.  The ledger of a share is a queue with the attempts at its messages.

A foreign topic is an exchange or a queue of another program.  Its routing keys say nothing about the keys of its
messages, so each of its groups has only one share.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from typing import Any

from reliamq.spi import ConfigurationError, Foreign, TopicSpec

DEAD_LETTERS = "reliamq.dead-letters"
"""The name of a queue, and of an exchange that leads to it."""
DELAYS = "reliamq.delays"
DELAYS_OVER = f"{DELAYS}/over"
"""The exchange for messages whose wait is over.  The header `WAITS_FOR` names the queue that gets a message."""
DELAYS_RETURN = f"{DELAYS}/return"
"""Like `DELAYS_OVER`, but a message becomes a dead letter if its queue is gone.  Otherwise the broker would try
again and again to hand it on, and it tries no more than 32 messages at a time for all topics together.
"""
OR_DIES, YES = "reliamq-or-dies", "yes"
"""The header of a message that goes through `DELAYS_RETURN`, and its value."""
WAITS_FOR = "reliamq-lane"
STEPS = 23
"""How many queues the ladder has; together they can hold a message for 97 days."""
GROUP_SIZE = "x-quorum-initial-group-size"
DIGITS = 6
SHARE_COUNTS = tuple(1 << bits for bits in range(DIGITS + 1))
ROUTING_KEYS = tuple(".".join(f"{number:0{DIGITS}b}") for number in range(1 << DIGITS))
CHARACTERS = re.compile(r"[a-zA-Z0-9_.:#,+-]*")
QUEUE_NAME = re.compile(r"[a-zA-Z0-9_.:#,+@/ -]{1,255}")
LONGEST_ROUTE = 255
RESERVED = "amq."
LONGEST_EXCHANGE = 127
"""The limits of pamqp, which is stricter than RabbitMQ (255 bytes of UTF-8)."""
ROOM = LONGEST_EXCHANGE - len("@/lanes/64")
NO_DELIVERY_LIMIT = 1_000_000_000
"""RabbitMQ 4 drops a message after 20 deliveries unless a limit is set, and earlier versions cannot set "none"."""


def check_names(topic: str, group: str = "", *, is_foreign: bool = False) -> None:
    """Raise ConfigurationError if RabbitMQ or its client does not accept a name.  group: empty if there is none.

    is_foreign: reliamq does not declare the topic, so it may be one of RabbitMQ's own exchanges.
    """
    for what, name in (("topic", topic), ("group", group)):
        if name.startswith(RESERVED) and not (is_foreign and what == "topic"):
            raise ConfigurationError(f"{what} '{name}': RabbitMQ keeps names that begin with '{RESERVED}' to itself")
        if not CHARACTERS.fullmatch(name):
            raise ConfigurationError(
                f"{what} '{name}': RabbitMQ's client knows names of letters, digits and -_.:#,+ only"
            )
    if (taken := len(topic) + len(group)) > ROOM:
        raise ConfigurationError(
            f"topic '{topic}' and group '{group}' have {taken} characters; RabbitMQ's client has room for {ROOM}"
        )


def check_specs(topics: Iterable[TopicSpec]) -> None:
    """Raise ConfigurationError if a topic or one of its groups has a name that RabbitMQ does not accept."""
    for spec in topics:
        for group in ("", *(group.name for group in spec.groups)):
            check_names(spec.name, group, is_foreign=spec.foreign is not None)
        if spec.foreign is not None:
            _check_foreign(spec.name, spec.foreign)


def _check_foreign(topic: str, foreign: Foreign) -> None:
    if foreign.queue is not None and not QUEUE_NAME.fullmatch(foreign.queue):
        known = "up to 255 letters, digits, spaces and -_.:#,+@/"
        raise ConfigurationError(f"topic '{topic}': queue '{foreign.queue}': RabbitMQ's client knows names of {known}")
    if any(len(route.encode()) > LONGEST_ROUTE for route in foreign.routes):
        raise ConfigurationError(f"topic '{topic}': RabbitMQ knows no routes of more than {LONGEST_ROUTE} bytes")


def routes_of(foreign: Foreign) -> tuple[str, ...]:
    """Return the keys with which a group is bound to the exchange of another program."""
    return foreign.routes or ("#",)


def facts_queue(topic: str) -> str:
    """Return the name of the queue that stores how large the messages of a topic may be."""
    return f"{topic}/facts"


def group_exchange(topic: str, group: str) -> str:
    """Return the name of the exchange at which the messages of a group arrive."""
    return f"{group}@{topic}"


def share_queue(topic: str, group: str, share: int) -> str:
    """Return the name of the queue with the messages of one share.  share: its number, from 0."""
    return f"{group}@{topic}/{share}"


def source_queue(topic: str, group: str, share: int, foreign: Foreign | None) -> str:
    """Return the name of the queue from which a share receives: another program's, or else `share_queue`."""
    return share_queue(topic, group, share) if foreign is None or foreign.queue is None else foreign.queue


def ledger_queue(topic: str, group: str, share: int) -> str:
    """Return the name of the queue with the attempts at a share's messages.  share: its number, from 0."""
    return f"{group}@{topic}/{share}/ledger"


def checkpoint_queue(topic: str, group: str) -> str:
    """Return the name of the queue with a group's checkpoints.  Workers may declare names with this prefix."""
    return f"reliamq.checkpoints/{group}@{topic}"


def shares_mark(topic: str, group: str, shares: int) -> str:
    """Return the name of an exchange that is only there to tell, by its name, how many shares a group has."""
    return f"{group}@{topic}/lanes/{shares}"


def sorting_exchange(topic: str, group: str) -> str:
    """Return the name of the exchange that sends a message on to `others_exchange` if no share would get it."""
    return f"{group}@{topic}/sorting"


def others_exchange(topic: str, group: str) -> str:
    """Return the name of the exchange for messages that other programs publish with routing keys of their own."""
    return f"{group}@{topic}/others"


def members_exchange(topic: str, group: str) -> str:
    """Return the name of the exchange through which the members of a group hear of one another."""
    return f"{group}@{topic}/members"


def delay_step(step: int) -> str:
    """Return the common name of a queue, where messages wait 2 ** step seconds for a retry, and of its exchange."""
    return f"{DELAYS}/{step}"


def step_arguments(step: int, replicas: int) -> Mapping[str, Any]:
    """Return the arguments for declaring the queue where messages wait 2 ** step seconds for a retry."""
    return {
        **quorum_arguments(replicas, single_consumer=False),
        "x-message-ttl": 1000 << step,
        "x-dead-letter-exchange": delay_step(step - 1) if step else DELAYS_OVER,
        "x-dead-letter-strategy": "at-least-once",
    }


def own_queues(replicas: int) -> Mapping[str, Mapping[str, Any]]:
    """Return the queues that serve all topics: the name of each, and the arguments for declaring it."""
    steps = {delay_step(step): step_arguments(step, replicas) for step in range(STEPS)}
    return {DEAD_LETTERS: quorum_arguments(replicas), **steps}


def share_pattern(share: int, shares: int) -> str:
    """Return the pattern for the routing keys of share number `share`, from 0, in a group of `shares` shares."""
    bits = shares.bit_length() - 1
    return ".".join([*f"{share:0{bits}b}", "#"]) if bits else "#"


def routing_key(key: bytes) -> str:
    """Return the routing key for a message's key, which is the same in every process and version of reliamq."""
    return ROUTING_KEYS[blake2b(key, digest_size=1).digest()[0] & (len(ROUTING_KEYS) - 1)]


def quorum_arguments(replicas: int, *, single_consumer: bool = True) -> Mapping[str, Any]:
    """Return the arguments for declaring a queue that is stored on `replicas` nodes and never drops a message.

    single_consumer: whether the queue delivers to only one consumer at a time.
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
