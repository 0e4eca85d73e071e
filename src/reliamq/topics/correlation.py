"""Links a new message to the message whose handler creates it, as CloudEvents' correlation extension describes.

All messages of a chain have the same correlation id: the one that a caller chose, or else the id of the first message.
The causation id is the id of the direct cause. Both are ids as the broker has them, so they include a tenant's prefix.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any

from reliamq.spi import InvalidMessage, Message
from reliamq.spi.arguments import shown
from reliamq.spi.messages import CAUSATION_HEADER, CORRELATION_HEADER, MAX_ID_CHARACTERS

__all__ = ["Cause", "chain_id_of", "current_cause", "inherit_ids", "is_valid_id", "with_correlation_id"]


class Cause:
    """The message that is being handled.

    Attributes:
        message: The message, or None once it is no longer handled. A task that a handler starts keeps the handler's
            context, but it may go on to work for other messages.
    """

    __slots__ = ("message",)

    def __init__(self, message: Message) -> None:
        self.message: Message | None = message


current_cause: ContextVar[Cause | None] = ContextVar("reliamq.cause", default=None)
"""The cause of the messages that are created in this context. It is None outside of a handler."""


def is_valid_id(text: object) -> bool:
    """Return whether a value can be a message id or a correlation id."""
    return isinstance(text, str) and 0 < len(text) <= MAX_ID_CHARACTERS and text.isprintable()


def chain_id_of(message_id: str, correlation_id: str | None) -> str:
    """Return the correlation id that a message with these ids passes on. An external producer's may be invalid."""
    return correlation_id if correlation_id and is_valid_id(correlation_id) else message_id


def with_correlation_id(topic: str, message_id: str | None, headers: Any, correlation_id: str) -> Mapping[str, str]:
    """Return the headers with the correlation id that a caller has chosen.

    Raises:
        InvalidMessage: The correlation id is invalid.
    """
    if not is_valid_id(correlation_id):
        wanted = f"correlation_id must be 1 to {MAX_ID_CHARACTERS} printable characters"
        name = str(message_id) if is_valid_id(message_id) else "(new)"
        raise InvalidMessage(topic, name, f"{wanted}, not {shown(correlation_id)}")

    if not isinstance(headers, Mapping):
        return headers  # type: ignore[no-any-return]  # `Topic.message` rejects them
    return {**headers, CORRELATION_HEADER: correlation_id}


def inherit_ids(cause: Message, headers: Mapping[str, str]) -> tuple[Mapping[str, str], dict[str, str]]:
    """Return the caller's own headers for a new message, and the headers that the message inherits from its cause.

    A header of the caller keeps its value, unless the caller has only forwarded it from the cause. A forwarded
    causation id would name the cause of the cause.
    """
    if not is_valid_id(cause.id):
        return headers, {}

    inherited = {CORRELATION_HEADER: chain_id_of(cause.id, cause.correlation_id), CAUSATION_HEADER: cause.id}
    if not headers:
        return headers, inherited

    own = dict(headers)
    forwarded = {CORRELATION_HEADER: inherited[CORRELATION_HEADER], CAUSATION_HEADER: cause.causation_id}
    for name, value in forwarded.items():
        if name in own and own[name] == value:
            del own[name]
        elif name in own:
            del inherited[name]
    return own, inherited
