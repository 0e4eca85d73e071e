"""Refuses topics of other programs that cannot work on RabbitMQ, before anything is declared for them (C13)."""

from __future__ import annotations

from collections.abc import Sequence

from aiormq.connection import Connection
from aiormq.exceptions import ChannelLockedResource

from reliamq.spi import ConfigurationError, Foreign, TopicSpec
from reliamq_rabbitmq.catalog.topology import count_shares, exchange_exists, queue_exists
from reliamq_rabbitmq.settings import RabbitmqSettings

__all__ = ["check_joinable", "check_wishes", "source_exists", "source_of"]


def source_of(topic: str, foreign: Foreign) -> str:
    """Return for people what a foreign topic is on the broker, such as `exchange invoices`."""
    return f"exchange {topic}" if foreign.queue is None else f"queue {foreign.queue}"


def check_wishes(topics: Sequence[TopicSpec]) -> None:
    """Raise ConfigurationError if foreign topics ask for something that RabbitMQ does not have."""
    readers: dict[str, list[str]] = {}
    for spec in topics:
        if spec.foreign is not None and spec.groups:
            _check_id(spec.name, spec.foreign)
            if spec.foreign.queue is not None:
                groups = [f"'{group.name}' of topic '{spec.name}'" for group in spec.groups]
                readers.setdefault(spec.foreign.queue, []).extend(groups)
    for queue, groups in readers.items():
        _check_alone(queue, groups)


def _check_id(topic: str, foreign: Foreign) -> None:
    if foreign.plain and foreign.by_place:
        raise ConfigurationError(
            f"topic '{topic}' does not say where the id of a message is, and on RabbitMQ a message has no place that "
            'could be its id; give Plain(id=InHeader("message-id")) or Plain(id=InBody(…)), or, if a message may take '
            "effect twice, a function that makes a new id: Plain(id=lambda message: uuid4())"
        )


def _check_alone(queue: str, groups: Sequence[str]) -> None:
    if len(groups) > 1:
        raise ConfigurationError(
            f"groups {' and '.join(groups)} would receive from one queue, '{queue}', which gives each message to only "
            "one of them; keep one group, or leave out queue= and name the topic as the exchange that feeds the queue"
        )


async def source_exists(connection: Connection, settings: RabbitmqSettings, topic: str, foreign: Foreign) -> bool:
    """Return whether the exchange or the queue of a foreign topic exists, and other connections may use it."""
    if foreign.queue is None:
        return await exchange_exists(connection, settings, topic)
    try:
        return await queue_exists(connection, settings, foreign.queue)
    except ChannelLockedResource:  # it is exclusive
        return False


async def check_joinable(connection: Connection, settings: RabbitmqSettings, spec: TopicSpec, foreign: Foreign) -> None:
    """Raise ConfigurationError if the other program has not made its topic, or if a group is there in another shape."""
    if not await source_exists(connection, settings, spec.name, foreign):
        raise ConfigurationError(
            f"topic '{spec.name}' is foreign, so reliamq does not declare it, and virtual host "
            f"'{settings.virtual_host}' has no {source_of(spec.name, foreign)} that others may use; start the program "
            "that declares it, or correct the name or the virtual host"
        )
    for group in spec.groups:
        if await count_shares(connection, settings, spec.name, group.name) > 1:
            raise ConfigurationError(
                f"group '{group.name}' has several queues from when topic '{spec.name}' was reliamq's own, and these "
                "would keep no order for another program's messages; leave out foreign=, or give the group a new name"
            )
