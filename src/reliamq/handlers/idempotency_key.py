"""The key by which an external system recognizes a repeated request."""

from __future__ import annotations

import json
from typing import Any
from uuid import UUID, uuid5

from reliamq.handlers.parameters import Attempt, Parameter
from reliamq.spi import Delivery
from reliamq.topics import Plain, Topic
from reliamq.topics.tenant import TENANT_HEADER

__all__ = ["IdempotencyKey", "fixed_type_of", "key_parameter"]

NAMESPACE = UUID("5b0c1f6e-8d3a-4c57-9e42-7a61d0f3b8c9")


class IdempotencyKey(str):
    """A string that identifies one message of one consumer group, for an external system's deduplication (I6).

    Any handler, and any function in `call=`, can take it as a parameter. A handler that takes a list of messages takes
    a `list[IdempotencyKey]` in the same order.

    It is a UUID of 36 characters, derived from the tenant, the topic, the group, and the message's type and id. It is
    therefore the same in every attempt, in every worker, after a replay, and in every release of reliamq.
    """

    __slots__ = ()


def fixed_type_of(topic: Topic[Any]) -> str:
    """Return the type under which all messages of a topic are deduplicated, or an empty string for their own types."""
    # The type of a plain message may be a class name, and renaming the class must not repeat effects (I1)
    return "plain" if isinstance(topic.foreign, Plain) else ""


def key_parameter(topic: Topic[Any], group: str) -> Parameter:
    """Return the entry for `IdempotencyKey` in the parameters of one handler."""
    fixed_type = fixed_type_of(topic)

    def key_of(delivery: Delivery) -> IdempotencyKey:
        message = delivery.message
        # This derivation must never change: a message that is retried across an upgrade would get a second key
        fields = [message.headers.get(TENANT_HEADER), topic.name, group, fixed_type or message.type, message.id]
        return IdempotencyKey(uuid5(NAMESPACE, json.dumps(fields, separators=(",", ":"))))

    def resolve(attempt: Attempt) -> object:
        if isinstance(attempt.delivery, list):
            return [key_of(delivery) for delivery in attempt.delivery]
        return key_of(attempt.delivery)

    return Parameter(resolve, is_per_message=True)
