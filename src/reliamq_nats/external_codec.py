"""Encodes and decodes the messages of external streams: plain, or binary CloudEvents of the NATS binding."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from nats.aio.msg import Msg

from reliamq.logkit import Record, Refused
from reliamq.spi import Message, RejectionReason, cloudevent_attributes, message_from_attributes
from reliamq.spi.messages import structured_content_type
from reliamq_nats.connection import Request
from reliamq_nats.records import ATTRIBUTE_PREFIX, NANOSECONDS, decode_value, encode_headers, parse_metadata

SUBJECT_HEADER = "subject"
FIELDS = frozenset({"specversion", "id", "type", "source", "time", "datacontenttype", "sequence", "partitionkey"})
"""The attributes that become fields of a message. All others become its headers."""

_is_subject = re.compile(r"(?=.{1,500}\Z)[^ *>.]+(\.[^ *>.]+)*").fullmatch  # a longer one may close the connection
_is_name = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII).fullmatch
_is_value = re.compile(r"(?!\s)[^\r\n]*(?<!\s)").fullmatch  # the client would modify any other value


def decode_message(topic: str, stored: Msg, *, plain: bool) -> Message:
    """Convert a stored message into the input of `reliamq.spi.Foreign.read`."""
    sequence, _, nanoseconds = parse_metadata(stored)
    position = f"{sequence}-{nanoseconds}"
    time = datetime.fromtimestamp(int(nanoseconds) / NANOSECONDS, UTC)
    key = stored.subject.encode()
    headers = stored.headers or {}
    raw = Message(topic, stored.data, position, "", "nats", time, key, "application/octet-stream", headers=headers)

    try:
        return raw if plain or structured_content_type(headers) else _parse_event(raw)
    except KeyError, ValueError:  # it may be a structured event; otherwise its dead letter says what is wrong
        return raw


def _parse_event(raw: Message) -> Message:
    """Parse a message as a binary CloudEvent. Raise KeyError or ValueError if it is not one."""
    prefixed = {
        name: name[len(ATTRIBUTE_PREFIX) :].lower() for name in raw.headers if name.lower().startswith(ATTRIBUTE_PREFIX)
    }
    attributes = {prefixed[name]: decode_value(raw.headers[name]) for name in prefixed}
    fields = {name: attributes.pop(name) for name in FIELDS & attributes.keys()}
    headers = {name: text for name, text in raw.headers.items() if name not in prefixed} | attributes
    key = fields.get("partitionkey", "").encode() or raw.key

    event = message_from_attributes(raw.topic, raw.body, key, fields, headers)
    return event if "time" in fields else replace(event, time=raw.time)


def encode_message(message: Message, config: Mapping[str, Any], max_payload: int, *, plain: bool) -> Request | Refused:
    """Return the request that publishes a message to the stream with this `config`, or why it cannot be sent."""
    for option in ("no_ack", "sealed"):
        if config.get(option):
            return Refused(RejectionReason.REFUSED, f"stream {message.topic} confirms no message: it has {option} set")

    try:
        subject = _subject_of(message, config.get("subjects", ()))
    except ValueError as error:
        return Refused(RejectionReason.INVALID, str(error))

    headers = checked_headers(message, max_payload, plain=plain)
    return headers if isinstance(headers, Refused) else (subject, message.body, headers or None)


def checked_headers(message: Message, max_payload: int, *, plain: bool) -> dict[str, str] | Refused:
    """Return the headers to send, or why NATS cannot carry the message."""
    try:
        headers = _build_headers(message, plain=plain)
        lines = "".join(f"{name}: {text}\r\n" for name, text in headers.items())
        size = len(message.body) + len(f"NATS/1.0\r\n{lines}\r\n".encode())
    except ValueError as error:
        return Refused(RejectionReason.INVALID, str(error))

    if size > max_payload:
        return Refused(RejectionReason.TOO_LARGE, f"it has {size} bytes with its headers; max_payload is {max_payload}")
    return headers


def _subject_of(message: Message, patterns: Sequence[str]) -> str:
    """Choose one of the stream's subjects for a message. Raise ValueError with instructions if none fits."""
    subject = message.headers.get(SUBJECT_HEADER)
    if subject is None and len(patterns) == 1:
        key = (message.key or b"").decode(errors="surrogateescape")
        subject = patterns[0][:-1] + key if patterns[0].rpartition(".")[2] in ("*", ">") else patterns[0]

    is_valid = subject is not None and subject.isprintable() and _is_subject(subject)
    if subject and is_valid and any(_matches(pattern, subject) for pattern in patterns):
        return subject

    problem = "its subject is ambiguous" if subject is None else f"its subject would be {subject!r}"
    raise ValueError(
        f"{problem}, and stream {message.topic} accepts {list(patterns)}; set the header '{SUBJECT_HEADER}', "
        "or, if the stream has a single subject, give the message a key that fits its wildcard"
    )


def _matches(pattern: str, subject: str) -> bool:
    tokens = [{"*": "[^.]+", ">": ".+"}.get(token) or re.escape(token) for token in pattern.split(".")]
    return re.fullmatch(r"\.".join(tokens), subject) is not None


def _build_headers(message: Message, *, plain: bool) -> dict[str, str]:
    """Return the headers to send. Raise ValueError if NATS cannot carry a header unchanged."""
    headers = {name: text for name, text in message.headers.items() if name != SUBJECT_HEADER}
    for name, text in headers.items():
        if not (_is_name(name) and _is_value(text)):
            allowed = "a name is one ASCII word, and a value is one line without spaces at its ends"
            raise ValueError(f"NATS cannot carry its header {name!r}: {allowed}")

    if plain:
        return headers

    # A header forwarded from a structured event would make readers take this binary event for an envelope
    headers = {name: text for name, text in headers.items() if not structured_content_type({name: text})}
    return headers | encode_headers(Record(0, message.key, cloudevent_attributes(message), b""))
