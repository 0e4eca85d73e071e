"""Collects the reasons why a group's follow-ups may get other ids in a second run. A repair reports them."""

from __future__ import annotations

from enum import StrEnum
from weakref import WeakKeyDictionary

__all__ = ["RepeatRisk", "risks_of"]


class RepeatRisk(StrEnum):
    """A reason why a follow-up may take effect twice after a restore. The values are stored."""

    LIST = "list"
    """A handler takes a list of messages."""
    SAGA = "saga"
    """The handlers are the steps of a saga."""
    NEW_KEY = "key"
    """A follow-up had a key that its cause does not contain."""
    POSITION = "position"
    """Only their order distinguished two follow-ups."""
    OUTSIDE = "outside"
    """A follow-up was sent outside the handler's transaction."""
    LEASE = "lease"
    """A handler has `effects="lease"`."""


_risks: WeakKeyDictionary[object, dict[str, set[RepeatRisk]]] = WeakKeyDictionary()


def risks_of(topic: object, group: str) -> set[RepeatRisk]:
    """Return the set to which this process adds the risks of a group of a `Topic`."""
    return _risks.setdefault(topic, {}).setdefault(group, set())
