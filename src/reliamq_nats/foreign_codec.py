"""Reads and writes messages as other programs have them: plain, or as binary CloudEvents of the NATS binding."""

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
from reliamq_nats.records import ATTRIBUTE, NANOSECONDS, decode_value, headers_of, numbers_of

SUBJECT = "subject"
FIELDS = frozenset({"specversion", "id", "type", "source", "time", "datacontenttype", "sequence", "partitionkey"})
"""The attributes that become fields of a message.  All others become its headers."""
_is_subject = re.compile(r"(?=.{1,500}\Z)[^ *>.]+(\.[^ *>.]+)*").fullmatch  # a longer one may end the connection
_is_name = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII).fullmatch
_is_value = re.compile(r"(?!\s)[^\r\n]*(?<!\s)").fullmatch  # the client would change any other


def message_of(topic: str, stored: Msg, *, plain: bool) -> Message:
    """Return a stored message as `reliamq.spi.Foreign.read` takes it."""
    sequence, _, nanoseconds = numbers_of(stored)
    place, time = f"{sequence}-{nanoseconds}", datetime.fromtimestamp(int(nanoseconds) / NANOSECONDS, UTC)
    key, headers = stored.subject.encode(), stored.headers or {}
    raw = Message(topic, stored.data, place, "", "nats", time, key, "application/octet-stream", headers=headers)
    try:
        return raw if plain or structured_content_type(headers) else _event_in(raw)
    except (KeyError, ValueError):  # it may be a structured event; otherwise its dead letter says what is wrong
        return raw


def _event_in(raw: Message) -> Message:
    """Return the binary CloudEvent in a message.  Raises KeyError or ValueError if it is none."""
    marked = {name: name[len(ATTRIBUTE) :].lower() for name in raw.headers if name.lower().startswith(ATTRIBUTE)}
    attributes = {marked[name]: decode_value(raw.headers[name]) for name in marked}
    fields = {name: attributes.pop(name) for name in FIELDS & attributes.keys()}
    headers = {name: text for name, text in raw.headers.items() if name not in marked} | attributes
    key = fields.get("partitionkey", "").encode() or raw.key
    event = message_from_attributes(raw.topic, raw.body, key, fields, headers)
    return event if "time" in fields else replace(event, time=raw.time)


def request_of(message: Message, config: Mapping[str, Any], largest: int, *, plain: bool) -> Request | Refused:
    """Return what to send for a message, or why it cannot be sent.  config: the stream's.  largest: in bytes."""
    if closed := [name for name in ("no_ack", "sealed") if config.get(name)]:
        return Refused(RejectionReason.REFUSED, f"stream {message.topic} confirms no message: it has {closed[0]} set")
    try:
        subject = _subject_of(message, config.get("subjects", ()))
    except ValueError as error:
        return Refused(RejectionReason.INVALID, str(error))

    headers = checked_headers(message, largest, plain=plain)
    return headers if isinstance(headers, Refused) else (subject, message.body, headers or None)


def checked_headers(message: Message, largest: int, *, plain: bool) -> dict[str, str] | Refused:
    """Return the headers to send, or why NATS cannot carry the message.  largest: in bytes."""
    try:
        headers = _headers_of(message, plain=plain)
        lines = "".join(f"{name}: {text}\r\n" for name, text in headers.items())
        size = len(message.body) + len(f"NATS/1.0\r\n{lines}\r\n".encode())
    except ValueError as error:
        return Refused(RejectionReason.INVALID, str(error))
    if size > largest:
        return Refused(RejectionReason.TOO_LARGE, f"it has {size} bytes with its headers; max_payload is {largest}")
    return headers


def _subject_of(message: Message, patterns: Sequence[str]) -> str:
    """Return a subject of the stream for a message.  Raises ValueError that says how to name one."""
    subject = message.headers.get(SUBJECT)
    if subject is None and len(patterns) == 1:
        key = (message.key or b"").decode(errors="surrogateescape")
        subject = patterns[0][:-1] + key if patterns[0].rpartition(".")[2] in ("*", ">") else patterns[0]
    if subject and subject.isprintable() and _is_subject(subject) and any(_matches(one, subject) for one in patterns):
        return subject
    fault = "its subject is not decided" if subject is None else f"its subject would be {subject!r}"
    fix = f"name one in the header '{SUBJECT}', or give the message a key that fits the wildcard of an only subject"
    raise ValueError(f"{fault}, and stream {message.topic} takes {list(patterns)}; {fix}")


def _matches(pattern: str, subject: str) -> bool:
    tokens = [{"*": "[^.]+", ">": ".+"}.get(token) or re.escape(token) for token in pattern.split(".")]
    return re.fullmatch(r"\.".join(tokens), subject) is not None


def _headers_of(message: Message, *, plain: bool) -> dict[str, str]:
    """Return the headers to write.  Raises ValueError if NATS cannot carry one unchanged."""
    headers = {name: text for name, text in message.headers.items() if name != SUBJECT}
    for name, text in headers.items():
        if not (_is_name(name) and _is_value(text)):
            allowed = "a name is one ASCII word, and a value is one line without spaces at its ends"
            raise ValueError(f"NATS cannot carry its header {name!r}: {allowed}")
    if plain:
        return headers

    # A header forwarded from a structured event would make readers take this binary event for an envelope
    headers = {name: text for name, text in headers.items() if not structured_content_type({name: text})}
    return headers | headers_of(Record(0, message.key, cloudevent_attributes(message), b""))
