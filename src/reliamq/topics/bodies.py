"""Parses message bodies before validation, for structured-mode CloudEvents, plain messages and upcasts."""

from __future__ import annotations

import binascii
import json
from base64 import b64decode
from codecs import BOM_UTF8
from dataclasses import replace
from typing import Any

from reliamq.spi import Message, message_from_attributes
from reliamq.spi.messages import JSON, is_structured, structured_content_type, why_unreadable
from reliamq.topics.json.exact import dump_exact, load_exact

__all__ = ["OmittedBody", "as_utf8", "parse_body", "parse_structured_event"]

MAX_NAME_BYTES = 200  # RabbitMQ limits header names to 255 bytes, including their prefix
ENVELOPE = frozenset({"specversion", "id", "type", "source", "time", "datacontenttype", "sequence", "partitionkey"})
"""The attributes that become fields of a message. All others become headers."""


class OmittedBody(bytes):
    """An empty value in place of a large body that was not loaded from the outbox. It must never be published."""

    __slots__ = ()


def as_utf8(body: bytes) -> bytes:
    """Convert JSON to UTF-8 without a byte order mark. Windows programs often write a mark, or UTF-16."""
    encoding = json.detect_encoding(body)
    if encoding.startswith("utf-8"):
        return body.removeprefix(BOM_UTF8)

    try:
        return body.decode(encoding).encode()
    except UnicodeError:  # not text at all; the parser reports that
        return body


def parse_body(body: bytes) -> Any:
    """Parse a body as JSON.

    Raises:
        ValueError: The JSON is invalid. The error has the position.
    """
    try:
        return load_exact(as_utf8(body))
    except ValueError as error:
        raise ValueError(f"its body is not JSON: {error}") from error


def parse_structured_event(message: Message) -> Message:
    """Unpack a CloudEvent in structured mode (JSON), whose attributes and data are all in the body.

    Raises:
        ValueError: The message is not a CloudEvent in either binary or structured mode.
    """
    envelope = parse_body(message.body) if b'"specversion"' in as_utf8(message.body) else None
    if not isinstance(envelope, dict) or "specversion" not in envelope:
        declared = structured_content_type(message.headers) or message.content_type
        if is_structured(declared):
            raise ValueError(
                f"its content type is {declared!r}, but its body is not a single CloudEvent in JSON format"
            )
        raise ValueError(f"{why_unreadable(message.headers)}; reliamq did not write it")

    body = _pop_data(envelope)
    texts = {name: _to_text(value) for name, value in envelope.items() if value is not None}
    # An event without a content type is never mistaken for one of reliamq's, so its id gets the source as a prefix.
    content_type = texts.pop("datacontenttype", JSON)
    key = texts.get("partitionkey")
    if any(len(text.encode()) > MAX_NAME_BYTES for text in (content_type, *texts)):
        raise ValueError(f"its CloudEvent has a media type or an attribute name of more than {MAX_NAME_BYTES} bytes")

    attributes = {name: texts[name] for name in texts if name in ENVELOPE}
    headers = {**message.headers, **{name: texts[name] for name in texts if name not in ENVELOPE}}
    try:
        event = message_from_attributes(message.topic, body, key.encode() if key else message.key, attributes, headers)
    except KeyError as error:
        raise ValueError(f"its structured CloudEvent has no attribute {error}") from error
    except ValueError as error:
        raise ValueError(f"its CloudEvents {error}") from error

    if is_structured(content_type):  # the data is itself an event, which must not be unpacked as well
        content_type = JSON
    return replace(event, content_type=content_type, only_group=message.only_group)


def _pop_data(envelope: dict[str, Any]) -> bytes:
    """Remove the data from an event's envelope, and return it as a body. Missing data becomes an empty object."""
    data = envelope.pop("data", None)
    encoded = envelope.pop("data_base64", None)
    try:
        if encoded is None:
            return dump_exact({} if data is None else data)
        return b64decode(encoded, validate=True)
    except (binascii.Error, TypeError) as error:
        raise ValueError(f"its CloudEvent has a data_base64 that is not valid Base64: {error}") from error


def _to_text(value: object) -> str:
    return value if isinstance(value, str) else dump_exact(value).decode()
