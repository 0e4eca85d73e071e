"""Lists the consumer groups of topics; see `reliamq.spi.ListsGroups`.

AMQP can check whether a name exists, but cannot list exchanges, queues or bindings. So only the management API proves a
listing complete. Without it, the names come from the topic's own record; see `reliamq_rabbitmq.catalog.facts`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from reliamq.spi import GroupListing
from reliamq_rabbitmq.audit.management import SET_URL, ManagementError, borrow_management
from reliamq_rabbitmq.catalog import names
from reliamq_rabbitmq.catalog.facts import read_facts
from reliamq_rabbitmq.catalog.maintenance import (
    borrow_publishing_connection,
    borrow_reading_connection,
)
from reliamq_rabbitmq.catalog.topology import exchange_exists, group_exists, unless_refused
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import translate_errors

__all__ = ["list_groups"]


async def list_groups(settings: RabbitmqSettings, topics: Sequence[str]) -> Mapping[str, GroupListing]:
    """See `reliamq.spi.ListsGroups.list_groups`."""
    for topic in topics:
        names.check_names(topic, is_external=True)

    with translate_errors(settings, "listing consumer groups", at_startup=True):
        async with borrow_reading_connection(settings, "groups") as connection:
            try:
                exchanges = await _list_exchanges(connection, settings, topics)
            except ManagementError as error:
                failure = error
            else:
                return {topic: GroupListing(names.groups_among(exchanges, topic)) for topic in topics}

        async with borrow_publishing_connection(settings, "groups") as connection:
            return {topic: await _list_recorded(connection, settings, topic, failure) for topic in topics}


async def _list_exchanges(connection: Connection, settings: RabbitmqSettings, topics: Sequence[str]) -> Collection[str]:
    """Return the exchanges of the topics and their groups. Raises ManagementError if some may be missing."""
    async with borrow_management(settings) as management:
        if isinstance(management, ManagementError):
            raise management
        nodes = await management.nodes()
        exchanges = await management.exchanges(topics)

        if 2 * sum(node.running for node in nodes) <= len(nodes):
            detail = "its node is cut off from the majority of the cluster"
            raise ManagementError(detail, "Start or reconnect the nodes.")

    for topic in topics:
        if topic not in exchanges and await unless_refused(exchange_exists(connection, settings, topic)) is not False:
            raise ManagementError(f"it does not show topic '{topic}', so it may belong to another cluster", SET_URL)
    return exchanges


async def _list_recorded(
    connection: Connection, settings: RabbitmqSettings, topic: str, error: ManagementError
) -> GroupListing:
    # An external topic has no record, but its return topic has the same groups
    exists = {
        name: await unless_refused(exchange_exists(connection, settings, name))
        for name in names.with_return_topic(topic)
    }
    if exists[topic] is False and not any(exists.values()):
        return GroupListing()

    recorded: set[str] = set()
    incomplete: set[str] = set()
    for source in [name for name, found in exists.items() if found is not False]:
        reading = read_facts(connection, settings, source)
        if facts := await (reading if exists[source] else unless_refused(reading)):
            recorded |= facts.groups
            incomplete |= facts.incomplete

    groups = []
    for group in recorded:
        # A hidden group may have been deleted. Omitting it would be worse: a migration would not wait for it.
        found = await unless_refused(group_exists(connection, settings, topic, group))
        if found or (found is None and group not in incomplete):
            groups.append(group)

    reason = (
        "groups may be missing if reliamq 0.2 or older has declared the topic, and the management API cannot rule "
        f"that out: {error.detail}. {error.fix}"
    )
    return GroupListing(frozenset(groups), reason)
