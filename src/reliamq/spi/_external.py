"""Describes an external topic. `reliamq.spi.foreign` exports it; it is defined here so that contracts can use it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from reliamq.spi.messages import Message

__all__ = ["Foreign"]


@dataclass(frozen=True, slots=True)
class Foreign:
    """Describes to a backend how to read and write an external topic.

    Attributes:
        read: Takes a message as it is stored on the broker, and returns it with its id, type and key. It never raises:
            a malformed message keeps an empty type (C11). Pass a message that is not a CloudEvent with an empty type,
            all its headers as text, and an id that is the same in every delivery. That id is its position, if the
            broker has positions. No other message of the topic may ever have the same position.
        plain: Whether messages have no CloudEvents attributes, so that none are read or written.
        by_place: Whether the position of a plain message remains its id. A broker without positions rejects such a
            topic.
        body_field: If messages consist of fields, the field that holds the body. If None, the fields form a JSON
            object.
        routes: The routing keys or subjects to receive, in the broker's pattern syntax. If empty, all are received.
        queue: The name of an externally declared queue from which the topic's only group consumes.
        is_prepared: Returns whether `read` can identify a stored message now. Otherwise it might get a wrong key.
        prepare: Fetches what `read` needs for a message that is not prepared, such as its schema, and waits for as long
            as that takes. Until then, the message and all later ones must not be delivered. It is only set for a
            backend with `Capabilities.prepares_foreign`.
    """

    read: Callable[[Message], Message]
    plain: bool = False
    by_place: bool = False
    body_field: str | None = None
    routes: tuple[str, ...] = ()
    queue: str | None = None
    is_prepared: Callable[[Message], bool] = lambda message: True
    prepare: Callable[[Message], Awaitable[None]] | None = None
