"""Creates a message from a model: its id, body, key and headers, within the size limits."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Protocol
from uuid import UUID

import uuid_utils

from reliamq.settings.tenant import check_tenant_name
from reliamq.spi import ConfigurationError, InvalidMessage, Message, TooLarge
from reliamq.spi.arguments import shown
from reliamq.spi.messages import MAX_ID_CHARACTERS, NO_HEADERS
from reliamq.topics.binding import TopicBinding, configured_limits
from reliamq.topics.codec import Codec
from reliamq.topics.correlation import current_cause, inherit_ids, with_correlation_id
from reliamq.topics.derived_ids import current_run
from reliamq.topics.external import CloudEvents, Plain, encode_key
from reliamq.topics.namespaces import Namespaces
from reliamq.topics.reading.reader import Reader
from reliamq.topics.tenant import of_tenant
from reliamq.topics.typed import Key

__all__ = ["add_header_if_room", "encode", "new_message_id"]

SMALL_MESSAGE_BYTES = 2048
"""No broker's own limits reject a message of this size."""
RESERVED_HEADER = {"reliamq-reserved": " " * 1024}
"""Stands for what is added to a message later: a trace context, a sequence number and a tenant's name."""


class Declaration(Protocol):
    """The attributes of a `Topic` that this module reads."""

    name: str
    broker: str | None
    key: Key[Any] | None
    foreign: CloudEvents | Plain | None
    max_message_bytes: int
    reader: Reader
    codec: Codec
    home: TopicBinding | None
    namespaces: Namespaces


def new_message_id() -> str:
    return str(uuid_utils.uuid7())  # time-ordered, which keeps database indexes compact


def encode(
    topic: Declaration,
    source: str,
    model: object,
    id: str | None,
    headers: Mapping[str, str],
    tenant: str | None,
    correlation_id: str | None,
) -> Message:
    """See `reliamq.Topic.message`."""
    codec = topic.codec
    message_id = new_message_id() if id is None else _checked_id(topic.name, id)
    declared = topic.reader.by_model.get(type(model))
    if declared is None:
        reason = f"{type(model).__name__} is not one of {list(topic.reader.by_type)}"
        raise InvalidMessage(topic.name, message_id, reason)

    serializer = declared.serializer
    try:
        body = serializer.serialize(model)
    except ValueError as error:  # includes pydantic's errors
        codec.reject(model, message_id, f"it is not a valid {declared.name}", error)

    key = None if topic.key is None else _extract_key(topic, topic.key, model, message_id)
    headers = _checked_headers(topic.name, headers, message_id) if headers else NO_HEADERS
    if correlation_id is not None:
        headers = with_correlation_id(topic.name, message_id, headers, correlation_id)

    if id is None and (run := current_run.get()) is not None and not run.is_over:
        address = (str(tenant or ""), topic.name, declared.name)
        message_id = run.id_for(address, key, body, is_encrypted=codec.is_encrypted) or message_id

    inherited = None
    cause = current_cause.get()
    if cause is not None and (handled := cause.message) is not None and topic.foreign is None:
        headers, inherited = inherit_ids(handled, headers)

    now = datetime.now(UTC)
    # Positional arguments, because keywords would double the cost of this call on the hot path.
    message = Message(
        topic.name, body, message_id, declared.name, source, now, key, serializer.content_type, None, None, headers
    )

    if codec.needs_wrap:
        message = codec.wrap(message)

    limit = topic.max_message_bytes
    if tenant is None:
        limit -= topic.namespaces.reserved_bytes
    else:
        message = _with_tenant(topic.name, tenant, message)

    size = codec.preview(message).size if codec.has_downloads else message.size
    if size > limit:
        what = f"{size} bytes are over the topic's limit of {limit}; send less, or raise max_message_bytes"
        raise TooLarge(topic.name, message_id, what)

    if inherited:
        limit += message.size - size
        for name, value in inherited.items():
            add_header_if_room(topic, message, name, value, limit)
    return message


def add_header_if_room(topic: Declaration, message: Message, name: str, value: str, limit: int) -> None:
    """Add an optional header to a new message, unless `limit` or the broker might then reject the message."""
    headers = {**message.headers, name: value} if message.headers else {name: value}
    size = message.size + len(name) + len(value)
    if size > limit or (size > SMALL_MESSAGE_BYTES and not _broker_has_room(topic, message, headers)):
        return

    # In place, because a copy takes three times as long. No other code has a reference to the message yet
    message.headers = headers  # type: ignore[misc]
    message.size = size  # type: ignore[misc]


def _broker_has_room(topic: Declaration, message: Message, headers: Mapping[str, str]) -> bool:
    limits = configured_limits(topic.broker) if topic.home is None else topic.home.limits
    if limits is None:
        return True

    largest = replace(topic.codec.preview(message), headers={**headers, **RESERVED_HEADER})
    return limits.check_limits(largest, max_message_bytes=topic.max_message_bytes, foreign=None) is None


def _extract_key(topic: Declaration, key_of: Key[Any], model: object, message_id: str) -> bytes | None:
    try:
        key: Any = key_of(model)
        if isinstance(key, str):
            return key.encode()
        if key is None or isinstance(key, bytes):
            return key
        if isinstance(key, int | UUID | Decimal) and not isinstance(key, bool):
            return encode_key(key)
    except UnicodeEncodeError as error:
        raise InvalidMessage(topic.name, message_id, f"key cannot be encoded as UTF-8: {error}") from error
    except Exception as error:  # raised by the user's function
        topic.codec.reject(model, message_id, f"the topic's key function failed: {type(error).__name__}", error)
    raise InvalidMessage(topic.name, message_id, f"key must be text, bytes, an integer or a UUID, not {shown(key)}")


def _with_tenant(topic: str, tenant: str, message: Message) -> Message:
    try:
        check_tenant_name(tenant)
    except ConfigurationError as error:
        raise InvalidMessage(topic, message.id, str(error)) from error
    return of_tenant(tenant, message)


def _checked_id(topic: str, id: Any) -> str:
    if isinstance(id, str) and 0 < len(id) <= MAX_ID_CHARACTERS and id.isprintable():
        return id
    wanted = f"its id must be 1 to {MAX_ID_CHARACTERS} printable characters"
    raise InvalidMessage(topic, shown(id), f"{wanted}, not {shown(id)}")


def _checked_headers(topic: str, headers: Any, message_id: str) -> Mapping[str, str]:
    if not isinstance(headers, Mapping):
        raise InvalidMessage(topic, message_id, f"headers must be a mapping, not {shown(headers)}")

    for name, value in headers.items():
        for text in (name, value):
            if not isinstance(text, str) or not _is_unicode(text):
                raise InvalidMessage(topic, message_id, f"header {name!r} must be text, not {shown(text)}")
    return dict(headers)


def _is_unicode(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
