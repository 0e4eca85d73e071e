"""Looks into the JSON of a message before any model reads it: for a CloudEvent in structured mode, and for upcasts."""

from __future__ import annotations

import binascii
import json
from base64 import b64decode
from codecs import BOM_UTF8
from dataclasses import replace
from typing import Any

from reliamq.spi import Message, message_from_attributes
from reliamq.spi.messages import JSON, is_structured, structured_content_type, why_unreadable
from reliamq.topics.exact_json import dump_exact, load_exact

__all__ = ["as_utf8", "json_in", "structured_event"]

LONGEST_NAME = 200  # bytes; the name of a header has 255 at most on RabbitMQ, with a prefix
ENVELOPE = frozenset({"specversion", "id", "type", "source", "time", "datacontenttype", "sequence", "partitionkey"})
"""The attributes that become fields of a message.  All others become its headers."""


def as_utf8(body: bytes) -> bytes:
    """Return JSON as UTF-8 without a byte order mark.  Programs on Windows write one, or UTF-16."""
    encoding = json.detect_encoding(body)
    if encoding.startswith("utf-8"):
        return body.removeprefix(BOM_UTF8)
    try:
        return body.decode(encoding).encode()
    except UnicodeError:  # it is no text at all, which the parser will say
        return body


def json_in(body: bytes) -> Any:
    """Return the value that a body has as JSON.  Raises ValueError that says where the JSON is wrong."""
    try:
        return load_exact(as_utf8(body))
    except ValueError as error:
        raise ValueError(f"its body is no JSON: {error}") from error


def structured_event(message: Message) -> Message:
    """Return the CloudEvent whose attributes and data are all in the body of a message (structured mode, JSON).

    Raises ValueError that says why the message is no CloudEvent in either mode.
    """
    envelope = json_in(message.body) if b'"specversion"' in as_utf8(message.body) else None
    if not isinstance(envelope, dict) or "specversion" not in envelope:
        declared = structured_content_type(message.headers) or message.content_type
        if is_structured(declared):
            raise ValueError(
                f"its content type is {declared!r}, but its body is not a single CloudEvent in JSON format"
            )
        raise ValueError(f"{why_unreadable(message.headers)}; reliamq did not write it")
    body = _data_of(envelope)
    texts = {name: _text_of(value) for name, value in envelope.items() if value is not None}
    # Without its media type no event is taken for one of reliamq's own, so its source counts for its id
    content_type, key = texts.pop("datacontenttype", JSON), texts.get("partitionkey")
    if any(len(text.encode()) > LONGEST_NAME for text in (content_type, *texts)):
        raise ValueError(f"its CloudEvent has a media type or an attribute's name of more than {LONGEST_NAME} bytes")
    attributes = {name: texts[name] for name in texts if name in ENVELOPE}
    headers = {**message.headers, **{name: texts[name] for name in texts if name not in ENVELOPE}}
    try:
        event = message_from_attributes(message.topic, body, key.encode() if key else message.key, attributes, headers)
    except KeyError as error:
        raise ValueError(f"its structured CloudEvent has no attribute {error}") from error
    except ValueError as error:
        raise ValueError(f"its CloudEvents {error}") from error
    if is_structured(content_type):  # the data is an event itself, which must not be unwrapped too
        content_type = JSON
    return replace(event, content_type=content_type, only_group=message.only_group)


def _data_of(envelope: dict[str, Any]) -> bytes:
    """Remove the data from the envelope of an event, and return it as a body.  No data is an empty object."""
    data, encoded = envelope.pop("data", None), envelope.pop("data_base64", None)
    try:
        return dump_exact({} if data is None else data) if encoded is None else b64decode(encoded, validate=True)
    except (binascii.Error, TypeError) as error:
        raise ValueError(f"its CloudEvent has a data_base64 that is no Base64: {error}") from error


def _text_of(value: object) -> str:
    return value if isinstance(value, str) else dump_exact(value).decode()
