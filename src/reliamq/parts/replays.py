"""Marks the messages that a broker must not deduplicate, because the database may have lost their effects (O7)."""

from dataclasses import fields
from operator import attrgetter

from reliamq.spi import Message

__all__ = ["ReplayedMessage", "as_replayed"]

_arguments = attrgetter(*[field.name for field in fields(Message) if field.init])


class ReplayedMessage(Message):
    """A message that a relay sends after a replay. Groups that have finished its id receive it again."""

    __slots__ = ()
    __hash__ = Message.__hash__

    def __eq__(self, other: object) -> bool:
        return _arguments(self) == _arguments(other) if isinstance(other, Message) else NotImplemented


def as_replayed(message: Message) -> ReplayedMessage:
    return ReplayedMessage(*_arguments(message))
