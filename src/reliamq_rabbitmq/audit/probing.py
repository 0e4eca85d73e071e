"""Finds out by AMQP alone how a queue was declared.

The queue is declared once more: RabbitMQ then confirms that it is the same, or says what differs.  This is done only if
the queue exists, so that nothing is created.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from aiormq.connection import Connection
from aiormq.exceptions import (
    ChannelAccessRefused,
    ChannelLockedResource,
    ChannelNotFoundEntity,
    ChannelPreconditionFailed,
)

from reliamq_rabbitmq.audit.rules import AS_DECLARED
from reliamq_rabbitmq.catalog.names import GROUP_SIZE
from reliamq_rabbitmq.catalog.topology import NO_QUEUE
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.connection import answered, short_channel

__all__ = ["MISSING", "probe"]

MISSING = "missing"
DIFFERS = re.compile(r"inequivalent arg '([^']+)' .*current is (?:the value )?'?([^' ]+)")


async def probe(
    connection: Connection, settings: RabbitmqSettings, name: str, arguments: Mapping[str, Any]
) -> Mapping[str, object]:
    """Find out whether queue `name` was declared with `arguments`.  Raises the client's exceptions.

    Returns values for the audit's rules.  `declaration` says in words how the queue was declared.  `members`, the
    number of nodes that it was declared with, is given only if it differs from the number in `arguments`.  If the
    user lacks the right to ask, or the queue does not answer, there are no values.
    """
    seconds = settings.request_timeout_seconds
    try:
        async with short_channel(connection, settings) as channel:
            await answered(channel.queue_declare(name, passive=True), seconds)
            await answered(channel.queue_declare(name, durable=True, arguments=dict(arguments)), seconds)
    except ChannelNotFoundEntity as error:
        return {"declaration": MISSING} if NO_QUEUE in str(error) else {}
    except ChannelLockedResource:
        return {"declaration": "exclusive to another connection"}
    except ChannelAccessRefused:  # the user has no right to know
        return {}
    except ChannelPreconditionFailed as error:
        found = DIFFERS.search(str(error))
        if found is None:
            return {"declaration": str(error)}
        if found[1] != GROUP_SIZE or found[2] == str(arguments[GROUP_SIZE]):
            return {"declaration": f"otherwise: {found[1]} is {found[2]}"}
        # It was made with another number of members; what else differs is asked with that number.
        size = int(found[2])
        return {"members": size, **await probe(connection, settings, name, {**arguments, GROUP_SIZE: size})}
    return {"declaration": AS_DECLARED}
