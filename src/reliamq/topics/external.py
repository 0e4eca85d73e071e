"""The message formats of external topics: CloudEvents, or plain JSON."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal
from functools import cache, partial
from hashlib import blake2b
from typing import Any, Protocol
from uuid import UUID

from reliamq.spi import Message
from reliamq.spi.arguments import need, shown
from reliamq.spi.messages import MAX_ID_CHARACTERS
from reliamq.topics.formats import JSON_FORMAT, Format
from reliamq.topics.versions import TYPE_CHARACTERS, type_name

__all__ = ["CloudEvents", "InBody", "InHeader", "Plain", "encode_key"]

MAX_DECIMAL_DIGITS = 1000


class _Models(Protocol):
    """What the models of a topic contribute to identifying a message."""

    def find_aliased(self, document: Any, path: str, message_type: str) -> object: ...

    def skips(self, message_type: str) -> bool: ...


@dataclass(frozen=True, slots=True)
class InHeader:
    """Locates a value in a message header.

    Attributes:
        name: The header's name as the external system writes it. It is case-sensitive.
    """

    name: str

    def __post_init__(self) -> None:
        _check_text("InHeader: name", self.name)

    def __str__(self) -> str:
        return f"header '{self.name}'"


@dataclass(frozen=True, slots=True)
class InBody:
    """Locates a value in the body of a message, which is JSON, Avro or Protobuf.

    Attributes:
        path: The field's name or alias. Use dots for nested fields, such as `"meta.id"`.
    """

    path: str

    def __post_init__(self) -> None:
        _check_text("InBody: path", self.path)

    def __str__(self) -> str:
        return f"field '{self.path}'"

    def within(self, document: Any) -> object:
        """Return the value of the field in parsed JSON, or None if it is missing."""
        if isinstance(document, dict) and self.path in document:  # a field name may itself contain dots
            return document[self.path]

        for name in self.path.split("."):
            document = document.get(name) if isinstance(document, dict) else None
        return document


Source = InHeader | InBody | Callable[[Message], object]
"""The location of a value. A function receives the message with its `body`, `headers` and `key`, and must be fast."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Place:
    routes: Sequence[str] = ()
    queue: str | None = None

    def __post_init__(self) -> None:
        what = type(self).__name__
        routes = self.routes
        is_list = isinstance(routes, list | tuple) and all(isinstance(route, str) for route in routes)
        need(is_list, f"{what}: routes", 'a list of patterns, such as ["invoice.*"]', routes)

        if self.queue is not None:
            _check_text(f"{what}: queue", self.queue)
            need(not routes, f"{what}: routes", "omitted with queue=, because the queue's owner binds it", routes)


@dataclass(frozen=True, slots=True, kw_only=True)
class CloudEvents(_Place):
    """Declares an external topic whose messages are CloudEvents, in binary mode or structured mode (JSON).

    Attributes:
        routes: The routing keys (RabbitMQ) or subjects (NATS) to consume, in the broker's pattern syntax. Empty for
            all.
        queue: On RabbitMQ, an existing queue to consume from, instead of queues that reliamq declares.

    Raises:
        ConfigurationError: An argument is invalid. The error names it.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class Plain(_Place):
    """Declares an external topic whose messages have no envelope. Publishing writes the same format.

    Attributes:
        type: The location of the message type. A function may also return the model class. Optional if the topic has
            only one type, or if its Avro or Protobuf serializer finds the type.
        id: The location of the message id. Ids must be unique within the topic, because a second message with the same
            id is discarded as a duplicate. If `type` is set and the id is not in a header, the id is prefixed with the
            type, so different types may share ids. By default the position in the broker is the id, so a message that
            was sent twice is processed twice.
        key: The location of the key. Defaults to the topic's `key` function, or else the key of the broker's record.
        body_field: On Redis, the field of a stream entry that holds the body. The other fields become headers. By
            default the entry's fields are the model's fields.
        routes: See `CloudEvents`.
        queue: See `CloudEvents`.

    Raises:
        ConfigurationError: An argument is invalid. The error names it.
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

    def identify(
        self, message: Message, only_type: str, body_format: Format = JSON_FORMAT, models: _Models | None = None
    ) -> Message:
        """Return a plain message with its type, id and key.

        Args:
            message: The message as it was received.
            only_type: The type to use if `type` is not set, and the format does not find it.
            body_format: The topic's format.
            models: The topic's models, for their aliases.

        Raises:
            ValueError: The type or the id is missing. The error names the expected location.
        """
        name = ""
        parsed = cache(lambda: body_format.fields_of(message.body, name))

        def read_field(source: InBody) -> object:
            value = source.within(parsed())
            return models.find_aliased(parsed(), source.path, name) if value is None and models else value

        find = partial(_find, message, read_field)

        # An id in the body is often an entity's id, such as an order number, which several message types share.
        if self.type is not None:
            name = _to_type_name(find(self.type, "type"))
            qualifier = f"{name} "
        elif body_format.finds_types:
            found = body_format.find_type(message)
            name = _to_type_name(found.name)
            qualifier = f"{found.record} "
        else:
            name = body_format.assume_type(message, only_type)
            qualifier = ""

        if isinstance(self.id, InHeader):
            qualifier = ""

        id_source = self.id
        key_source = self.key
        if not body_format.can_read(name):  # `unknown=` then applies, so it must not fail for lack of an id
            id_source = None if isinstance(id_source, InBody) else id_source
            key_source = None if isinstance(key_source, InBody) else key_source

        message_id = message.id
        key = message.key
        try:
            if id_source is not None:
                message_id = _to_id(qualifier + _to_text(find(id_source, "id"), "id"))
            if key_source is not None:
                key = encode_key(find(key_source, "key", optional=True))
        except ValueError:
            if models is None or not models.skips(name):  # a message that is skipped needs neither
                raise

        return replace(message, type=name, id=message_id, key=key, content_type=body_format.content_type)

    def prepare(self, message: Message, body_format: Format = JSON_FORMAT, models: _Models | None = None) -> Message:
        """Return a message for publishing, with the headers that consumers expect and the id that they will derive.

        Raises:
            ValueError: Consumers would not find its type or its id.
        """
        values = ((self.type, message.type), (self.id, message.id), (self.key, message.key))
        added = {
            source.name: value.decode() if isinstance(value, bytes) else value
            for source, value in values
            if isinstance(source, InHeader) and value is not None
        }

        with_headers = replace(message, headers={**added, **message.headers})
        identified = self.identify(with_headers, message.type, body_format, models)
        if identified.type != message.type:
            raise ValueError(f"consumers would read it as type '{identified.type}', but its model is '{message.type}'")
        return identified


def _check_text(what: str, text: object) -> None:
    need(isinstance(text, str) and text != "", what, "a name", text)


def _find(
    message: Message, read_field: Callable[[InBody], object], source: Source, what: str, *, optional: bool = False
) -> object:
    """Extract a value from a message. `what` names the value in errors."""
    value: object
    if isinstance(source, InHeader):
        value = message.headers.get(source.name)
    elif isinstance(source, InBody):
        value = read_field(source)
    else:
        value = _call(source, message, what)

    if value in (None, "", b"") and not optional:
        reason = f"there is no {source}, or it is empty" if not callable(source) else "the function returned none"
        raise ValueError(f"it has no {what}: {reason}")
    return value


def _call(function: Callable[[Message], object], message: Message, what: str) -> object:
    try:
        return function(message)
    except Exception as error:  # raised by the user's function
        raise ValueError(f"the function for its {what} failed: {type(error).__name__}: {error}") from error


def _to_text(value: object, what: str) -> str:
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    if isinstance(value, str | int | UUID) and not isinstance(value, bool):
        return str(value)
    if isinstance(value, Decimal) and value.is_finite() and abs(value.adjusted()) <= MAX_DECIMAL_DIGITS:
        text = f"{value:zf}"
        return text.rstrip("0").removesuffix(".") if "." in text else text  # the same at every scale
    raise ValueError(f"its {what} must be text or an integer, not {shown(value)}")


def _to_type_name(value: object) -> str:
    name = type_name(value) if isinstance(value, type) else _to_text(value, "type")
    if not name.isprintable() or len(name) > TYPE_CHARACTERS:
        raise ValueError(f"its type must be 1 to {TYPE_CHARACTERS} printable characters, not {shown(name)}")
    return name


def _to_id(text: str) -> str:
    if text.isprintable() and len(text) <= MAX_ID_CHARACTERS:
        return text
    return blake2b(text.encode(errors="surrogatepass"), digest_size=16).hexdigest()  # fits the id columns


def encode_key(value: object) -> bytes | None:
    """Convert a string, bytes, an integer, a decimal or a UUID to a key. None stays None.

    Raises:
        ValueError: The value has another type.
    """
    return value if value is None or isinstance(value, bytes) else _to_text(value, "key").encode()
