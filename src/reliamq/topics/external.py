"""Says how the messages on a topic of another program look: CloudEvents, or plain bodies."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from hashlib import blake2b
from typing import Any
from uuid import UUID

from pydantic import BaseModel

from reliamq.spi import Message
from reliamq.spi.arguments import need, shown
from reliamq.spi.messages import MAX_ID_CHARACTERS
from reliamq.topics.bodies import json_in
from reliamq.topics.json import TYPE_CHARACTERS, type_name

__all__ = ["CloudEvents", "InBody", "InHeader", "Plain", "key_of"]


@dataclass(frozen=True, slots=True)
class InHeader:
    """Points to a header of a message.  name: as the other program writes it, in the same case."""

    name: str

    def __post_init__(self) -> None:
        _check_text("InHeader: name", self.name)

    def __str__(self) -> str:
        return f"header '{self.name}'"


@dataclass(frozen=True, slots=True)
class InBody:
    """Points to a field of a message's JSON.  path: its name, with dots for a nested one, such as `"meta.id"`."""

    path: str

    def __post_init__(self) -> None:
        _check_text("InBody: path", self.path)

    def __str__(self) -> str:
        return f"field '{self.path}'"

    def within(self, document: Any) -> object:
        """Return the value of the field in parsed JSON, or None if it is missing."""
        if isinstance(document, dict) and self.path in document:  # a name may have dots itself
            return document[self.path]
        for name in self.path.split("."):
            document = document.get(name) if isinstance(document, dict) else None
        return document


Source = InHeader | InBody | Callable[[Message], object]
"""Where a value is.  A function gets the message with its `body`, `headers` and `key`, and must be quick."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Place:
    routes: Sequence[str] = ()
    queue: str | None = None

    def __post_init__(self) -> None:
        what, routes = type(self).__name__, self.routes
        listed = isinstance(routes, list | tuple) and all(isinstance(one, str) for one in routes)
        need(listed, f"{what}: routes", 'a list of patterns, such as ["invoice.*"]', routes)
        if self.queue is not None:
            _check_text(f"{what}: queue", self.queue)
            need(not routes, f"{what}: routes", "left out beside queue, whose owner decides what it gets", routes)


@dataclass(frozen=True, slots=True, kw_only=True)
class CloudEvents(_Place):
    """Says that another program made the topic, and that its messages are CloudEvents, binary or structured JSON.

    routes: the routing keys (RabbitMQ) or subjects (NATS) to receive, as patterns of the broker; empty: all.
    queue: on RabbitMQ, receive from this queue of another program, and not from queues of reliamq's own.
    Raises ConfigurationError that names the wrong argument.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class Plain(_Place):
    """Says that another program made the topic, and that its messages are plain JSON.  Publishing writes the same.

    type: where the name of the type is; a function may also return the model.  None: the topic has only one type.
    id: where the id is.  No two messages of the topic may have the same, because the second would have no effect.
        If `type` is given and the id is in no header, the type is put before it, so that types may share their ids.
        None: the place in the broker is the id, so a message that was sent twice takes effect twice.
    key: where the key is.  None: the topic's `key` function makes it, or else it is the key of the broker's record.
    body_field: on Redis, the field that has the body, and then the other fields are headers.  None: the fields of an
        entry are those of the model.
    routes, queue: as for `CloudEvents`.
    Raises ConfigurationError that names the wrong argument.
    """

    type: Source | None = None
    id: Source | None = None
    key: Source | None = None
    body_field: str | None = None

    def __post_init__(self) -> None:
        _Place.__post_init__(self)
        for name, source in (("type", self.type), ("id", self.id), ("key", self.key)):
            is_function = callable(source) and not inspect.iscoroutinefunction(source)
            wanted = "InHeader(…), InBody(…) or a plain function of the message"
            need(isinstance(source, InHeader | InBody | None) or is_function, f"Plain: {name}", wanted, source)
        if self.body_field is not None:
            _check_text("Plain: body_field", self.body_field)

    def identify(self, message: Message, only_type: str) -> Message:
        """Return a plain message with its type, id and key.  Raises ValueError that says what is missing, and where."""
        find = partial(_find, message, cache(partial(json_in, message.body)))
        name = only_type if self.type is None else _type_of(find(self.type, "type"))
        # A field is often the number of an order or the like, which messages of several types share
        qualifier = f"{name} " if self.type is not None and not isinstance(self.id, InHeader) else ""
        return replace(
            message,
            type=name,
            id=message.id if self.id is None else _id_of(qualifier + _text_of(find(self.id, "id"), "id")),
            key=message.key if self.key is None else key_of(find(self.key, "key", may_lack=True)),
            content_type="application/json",
        )

    def prepare(self, message: Message) -> Message:
        """Return a message to publish, with the headers that readers look for, and with the id that they will find.

        Raises ValueError if readers would not find its type or its id.
        """
        values = ((self.type, message.type), (self.id, message.id), (self.key, message.key))
        added = {
            source.name: value.decode() if isinstance(value, bytes) else value
            for source, value in values
            if isinstance(source, InHeader) and value is not None
        }
        read = self.identify(replace(message, headers={**added, **message.headers}), message.type)
        if read.type != message.type:
            raise ValueError(f"readers would take it for type '{read.type}', and its model is '{message.type}'")
        return read


def _check_text(what: str, text: object) -> None:
    need(isinstance(text, str) and text != "", what, "a name", text)


def _find(message: Message, body: Callable[[], Any], source: Source, what: str, *, may_lack: bool = False) -> object:
    """Return a value of a message.  body: returns its parsed JSON.  what: the value's name, for the error."""
    value: object
    if isinstance(source, InHeader):
        value = message.headers.get(source.name)
    elif isinstance(source, InBody):
        value = source.within(body())
    else:
        value = _call(source, message, what)
    if value in (None, "", b"") and not may_lack:
        where = f"there is no {source}, or it is empty" if not callable(source) else "the function returned none"
        raise ValueError(f"it has no {what}: {where}")
    return value


def _call(function: Callable[[Message], object], message: Message, what: str) -> object:
    try:
        return function(message)
    except Exception as error:  # the user's function
        raise ValueError(f"the function for its {what} failed: {type(error).__name__}: {error}") from error


def _text_of(value: object, what: str) -> str:
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    if isinstance(value, str | int | UUID) and not isinstance(value, bool):
        return str(value)
    raise ValueError(f"its {what} must be text or a whole number, not {shown(value)}")


def _type_of(value: object) -> str:
    name = type_name(value) if isinstance(value, type) and issubclass(value, BaseModel) else _text_of(value, "type")
    if not name.isprintable() or len(name) > TYPE_CHARACTERS:
        raise ValueError(f"its type must be 1 to {TYPE_CHARACTERS} printable characters, not {shown(name)}")
    return name


def _id_of(text: str) -> str:
    if text.isprintable() and len(text) <= MAX_ID_CHARACTERS:
        return text
    return blake2b(text.encode(errors="surrogatepass"), digest_size=16).hexdigest()  # tables hold no other ids


def key_of(value: object) -> bytes | None:
    """Return text, bytes, a whole number or a UUID as a key.  Raises ValueError for anything else but None."""
    return value if value is None or isinstance(value, bytes) else _text_of(value, "key").encode()
