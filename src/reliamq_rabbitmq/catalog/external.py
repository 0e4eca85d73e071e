"""Rejects external topics that cannot work on RabbitMQ, before anything is declared for them (C13)."""

from __future__ import annotations

from collections.abc import Sequence

from aiormq.exceptions import ChannelLockedResource

from reliamq.spi import ConfigurationError, Foreign, TopicSpec
from reliamq_rabbitmq.catalog.topology import count_partitions, exchange_exists, queue_exists, unless_refused
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.client import Connection

__all__ = ["check_external_options", "check_external_topic", "describe_source", "source_exists"]


def describe_source(topic: str, external: Foreign) -> str:
    """Describe an external topic's exchange or queue, such as `exchange invoices`."""
    return f"exchange {topic}" if external.queue is None else f"queue {external.queue}"


def check_external_options(topics: Sequence[TopicSpec]) -> None:
    """Raise ConfigurationError if the options of external topics need a feature that RabbitMQ lacks."""
    groups_by_queue: dict[str, list[str]] = {}
    for spec in topics:
        if spec.foreign is not None and spec.groups:
            _check_id(spec.name, spec.foreign)
            if spec.foreign.queue is not None:
                groups = [f"'{group.name}' of topic '{spec.name}'" for group in spec.groups]
                groups_by_queue.setdefault(spec.foreign.queue, []).extend(groups)

    for queue, groups in groups_by_queue.items():
        _check_single_group(queue, groups)


def _check_id(topic: str, external: Foreign) -> None:
    if external.plain and external.by_place:
        raise ConfigurationError(
            f"topic '{topic}' does not say where to find the id of a message, and RabbitMQ has no offsets to use "
            'instead; pass Plain(id=InHeader("message-id")) or Plain(id=InBody(…)), or, if duplicate effects are '
            "acceptable, a function that generates an id: Plain(id=lambda message: uuid4())"
        )


def _check_single_group(queue: str, groups: Sequence[str]) -> None:
    if len(groups) > 1:
        raise ConfigurationError(
            f"groups {' and '.join(groups)} would compete for the messages of one queue, '{queue}'; keep one group, "
            "or remove queue= and name the topic after the exchange that feeds the queue"
        )


async def source_exists(connection: Connection, settings: RabbitmqSettings, topic: str, external: Foreign) -> bool:
    """Return whether an external topic's exchange or queue exists and is not exclusive to another connection."""
    if external.queue is None:
        return await exchange_exists(connection, settings, topic)
    try:
        return await queue_exists(connection, settings, external.queue)
    except ChannelLockedResource:  # it is exclusive
        return False


async def check_external_topic(
    connection: Connection, settings: RabbitmqSettings, spec: TopicSpec, external: Foreign
) -> None:
    """Raise ConfigurationError if an external topic does not exist, or if one of its groups has several partitions."""
    if await unless_refused(source_exists(connection, settings, spec.name, external)) is False:
        raise ConfigurationError(
            f"topic '{spec.name}' is external, so reliamq does not declare it, and virtual host "
            f"'{settings.virtual_host}' has no {describe_source(spec.name, external)} that reliamq can use; start the "
            "application that declares it, or correct the name or the virtual host"
        )

    for group in spec.groups:
        partitions = await unless_refused(count_partitions(connection, settings, spec.name, group.name))
        if partitions is not None and partitions > 1:
            raise ConfigurationError(
                f"group '{group.name}' has several queues from when reliamq owned topic '{spec.name}', and they cannot "
                "keep external messages in order; remove external=, or rename the group"
            )
