"""Compares two documents of an application, and names the changes after which a message cannot be read."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from reliamq.asyncapi.document import UPCASTS
from reliamq.asyncapi.fitting import Fitting, resolved

__all__ = ["breaking_changes"]

Json = Mapping[str, Any]


def breaking_changes(old: Json, new: Json) -> list[str]:
    """Return a sentence for each change that breaks old consumers, or the application's own handlers.

    old, new: what `document_of` returned for two versions of an application.
    Raises ValueError if one of them is no such document.
    """
    try:
        before, after = _topics_in(old), _topics_in(new)
        return [
            f"topic '{name}': {why}"
            for name in sorted(before)
            for why in (_of_topic(before[name], after[name]) if name in after else ["it is gone"])
        ]
    except (LookupError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"it is no document that reliamq asyncapi has written ({error!r})") from error


class _Topic:
    """A channel of a document.  payloads: by type.  sent, received: the types that its operations name."""

    def __init__(self, document: Json, channel: Json) -> None:
        self.document, self.upcasts = document, channel.get(UPCASTS, ())
        self.payloads = {message["name"]: message["payload"] for message in channel["messages"].values()}
        operations = [one for one in document["operations"].values() if resolved(document, one["channel"]) is channel]
        self.sent, self.received = (self._types(operations, action) for action in ("send", "receive"))

    def _types(self, operations: list[Json], action: str) -> set[str]:
        messages = [message for one in operations if one["action"] == action for message in one["messages"]]
        return {resolved(self.document, message)["name"] for message in messages}

    def misfits(self, name: str, reader: _Topic) -> list[str]:
        """Return why the reader may refuse a message of the type `name`, as this topic has it."""
        fitting = Fitting(self.document, reader.document, writes_defaults=name in self.sent)
        return fitting.misfits(self.payloads[name], reader.payloads[name])


def _topics_in(document: Json) -> dict[str, _Topic]:
    return {channel["address"]: _Topic(document, channel) for channel in document["channels"].values()}


def _of_topic(old: _Topic, new: _Topic) -> Iterator[str]:
    for name in sorted({*old.payloads, *new.payloads}):
        yield from (
            f"type '{name}': {why}" for why in (*_for_consumers(name, old, new), *_for_handlers(name, old, new))
        )


def _for_consumers(name: str, old: _Topic, new: _Topic) -> Iterator[str]:
    """Yield what goes wrong for consumers that were written for the old document."""
    if name in old.sent and name not in new.payloads:
        yield "it is no longer published"
    elif name in new.sent and name not in old.payloads:
        yield "it is new, and old consumers make dead letters of it unless they pass over unknown types"
    elif name in new.sent:
        yield from (f"for old consumers, {why}" for why in new.misfits(name, old))


def _for_handlers(name: str, old: _Topic, new: _Topic) -> Iterator[str]:
    """Yield what goes wrong when the new handlers get messages that were published before."""
    if name not in old.payloads or name in new.upcasts or not new.received:
        return
    if name not in new.payloads:
        yield "its messages that still wait become dead letters; add an upcast"
    elif name in new.received:
        yield from (f"in messages that still wait, {why}; add an upcast" for why in old.misfits(name, new))
