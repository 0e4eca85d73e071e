"""The exchanges and bindings of topics and consumer groups, as the AMQP requests that declare them.

`catalog.topology` sends these requests, and `audit.inventory` finds out whether they would change anything.
"""

from __future__ import annotations

from pamqp.commands import Exchange, Queue
from pamqp.common import Arguments

from reliamq_rabbitmq.catalog import names

Definition = Exchange.Declare | Exchange.Bind | Queue.Bind


def exchange(name: str, kind: str, *, alternate: str | None = None) -> Exchange.Declare:
    arguments: Arguments = {} if alternate is None else {"alternate-exchange": alternate}
    return Exchange.Declare(exchange=name, exchange_type=kind, durable=True, arguments=arguments)


def topic_exchange(topic: str) -> Exchange.Declare:
    return exchange(topic, "fanout")


def members_exchange(topic: str, group: str) -> Exchange.Declare:
    return exchange(names.members_exchange(topic, group), "fanout")


def return_exchanges() -> list[Definition]:
    """Return the exchanges through which delayed retries return to their queues."""
    return [
        exchange(names.DELAYS_OVER, "headers"),
        exchange(names.DELAYS_RETURN, "headers", alternate=names.DEAD_LETTERS),
    ]


def group_exchanges(topic: str, group: str) -> list[Definition]:
    """Return the exchanges that a group needs before its queues are bound."""
    return [*return_exchanges(), exchange(names.group_exchange(topic, group), "topic"), members_exchange(topic, group)]


def partition_bindings(topic: str, group: str, partitions: int, deletions: int) -> list[Definition]:
    """Return the bindings of each partition's queue: to the exchanges of delayed retries, and then to the group's."""
    bindings: list[Definition] = []
    for partition in range(partitions):
        queue = names.partition_queue(topic, group, partition)
        match: Arguments = {"x-match": "all", names.DESTINATION_HEADER: names.return_address(queue, deletions)}
        key = names.partition_binding_key(partition, partitions)
        bindings += (
            Queue.Bind(queue=queue, exchange=names.DELAYS_OVER, arguments=match),
            Queue.Bind(queue=queue, exchange=names.DELAYS_RETURN, arguments=match),
            Queue.Bind(queue=queue, exchange=names.group_exchange(topic, group), routing_key=key),
        )
    return bindings


def group_routes(topic: str, group: str, partitions: int, deletions: int) -> list[Definition]:
    """Return the routes from a topic to a group's queues, in the order in which they must be declared."""
    return [
        *partition_bindings(topic, group, partitions, deletions),
        # The group must not receive messages before all its queues are bound
        Exchange.Bind(destination=names.group_exchange(topic, group), source=topic),
        *_fallback_route(topic, group, partitions),
    ]


def _fallback_route(topic: str, group: str, partitions: int) -> list[Definition]:
    """Return the route to the first partition for external messages whose routing key matches no partition."""
    sorting = names.sorting_exchange(topic, group)
    others = names.others_exchange(topic, group)
    destination = names.group_exchange(topic, group)
    keys = [names.partition_binding_key(partition, partitions) for partition in range(partitions)]

    # RabbitMQ has no binding for "nothing else matches", only alternate exchanges
    return [
        exchange(sorting, "topic", alternate=others),
        *(Exchange.Bind(destination=destination, source=sorting, routing_key=key) for key in keys),
        Exchange.Bind(destination=sorting, source=topic),  # a queue that two routes reach gets the message once
        exchange(others, "fanout"),
        Queue.Bind(queue=names.partition_queue(topic, group, 0), exchange=others),
    ]
