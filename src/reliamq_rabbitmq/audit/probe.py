"""Checks a queue's arguments over AMQP, for when the management API is unavailable.

If the queue exists, it is declared again. RabbitMQ then either accepts the declaration or names an argument that
differs. Nothing is created.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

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
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import await_reply, temporary_channel

__all__ = ["MISSING", "probe"]

MISSING = "missing"
INEQUIVALENT_ARGUMENT = re.compile(r"inequivalent arg '([^']+)' .*current is (?:the value )?'?([^' ]+)")


async def probe(
    connection: Connection, settings: RabbitmqSettings, name: str, arguments: Mapping[str, Any]
) -> Mapping[str, object]:
    """Check whether a queue was declared with `arguments`. The client's exceptions pass through.

    Returns:
        Values for the audit's rules. `declaration` describes how the queue was declared. `members`, its initial member
        count, is present only if it differs from that in `arguments`. The result is empty if the user lacks the
        configure permission or the queue does not respond.
    """
    seconds = settings.request_timeout_seconds
    try:
        async with temporary_channel(connection, settings) as channel:
            await await_reply(channel.queue_declare(name, passive=True), seconds)
            await await_reply(channel.queue_declare(name, durable=True, arguments=dict(arguments)), seconds)
    except ChannelNotFoundEntity as error:
        return {"declaration": MISSING} if NO_QUEUE in str(error) else {}
    except ChannelLockedResource:
        return {"declaration": "exclusive to another connection"}
    except ChannelAccessRefused:
        return {}
    except ChannelPreconditionFailed as error:
        found = INEQUIVALENT_ARGUMENT.search(str(error))
        if found is None:
            return {"declaration": str(error)}
        if found[1] != GROUP_SIZE or found[2] == str(arguments[GROUP_SIZE]):
            return {"declaration": f"different: {found[1]} is {found[2]}"}

        # The broker names only the first difference, so repeat the check with the actual member count
        size = int(found[2])
        return {"members": size, **await probe(connection, settings, name, {**arguments, GROUP_SIZE: size})}
    return {"declaration": AS_DECLARED}
