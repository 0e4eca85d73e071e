"""Marks the messages that are sent again, from the outbox (O7) or from the dead-letter queue (C5)."""

from dataclasses import fields, replace
from operator import attrgetter

from reliamq.spi import Message

__all__ = ["ReplayedMessage", "as_replayed", "is_dead_letter_replay", "with_replay_header", "without_replay_header"]

REPLAY_HEADER = "reliamq-replay"
"""Names the group to which a dead letter is replayed. `only_group` is not enough: repairs and some retries have it."""

_arguments = attrgetter(*[field.name for field in fields(Message) if field.init])


class ReplayedMessage(Message):
    """A message that a relay sends after a replay. Groups that have finished its id receive it again."""

    __slots__ = ()
    __hash__ = Message.__hash__

    def __eq__(self, other: object) -> bool:
        return _arguments(self) == _arguments(other) if isinstance(other, Message) else NotImplemented


def as_replayed(message: Message) -> ReplayedMessage:
    return ReplayedMessage(*_arguments(message))


def is_dead_letter_replay(message: Message) -> bool:
    """Return whether a message replaces a dead letter, so that skipping it would lose it."""
    return message.only_group is not None and message.headers.get(REPLAY_HEADER) == message.only_group


def with_replay_header(message: Message, group: str) -> Message:
    return replace(message, headers={**message.headers, REPLAY_HEADER: group})


def without_replay_header(message: Message) -> Message:
    if REPLAY_HEADER not in message.headers:
        return message
    return replace(message, headers={name: text for name, text in message.headers.items() if name != REPLAY_HEADER})
