"""A message, as it is published, and a delivery, as a group receives it.

Messages carry the attributes of CloudEvents 1.0 (id, source, type, time), so that programs in other languages can read
them.  Each backend adds the prefix that its broker uses, such as `ce_id` or `cloudEvents:id`.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Hashable, Mapping
from contextlib import suppress
from dataclasses import field
from datetime import UTC, datetime
from hashlib import blake2b
from types import MappingProxyType

from reliamq.spi.values import value

__all__ = ["Delivery", "Message", "cloudevent_attributes", "message_from_attributes", "rfc3339", "why_unreadable"]

CLOUDEVENTS_VERSION = "1.0"
JSON = "application/json"
STRUCTURED_MODE = "application/cloudevents"
NO_HEADERS: Mapping[str, str] = MappingProxyType({})
MAX_ID_CHARACTERS = 200  # what the outbox and the tables of processed ids hold
UUID = re.compile("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


@value
class Message:
    """One message as it is published.

    topic: the name of the stream that the message goes to.
    body: the payload.  No backend reads it.  content_type: its media type.
    id: identifies the message.  It stays the same when the message is sent again (P4) or replayed.
    type: the kind of the payload.  It decides which handler gets the message.
    source: a URI reference that names the publishing application.
    time: when the message was made, with a time zone.
    key: messages with the same key are handled one after another, in order (C3).  None: no order is needed.
    sequence: a number from the outbox that grows within the key, with gaps (O3).  It reveals late duplicates.
    only_group: deliver the message only to this group.  A replayed dead letter has it, because the other groups have
        handled the message.
    headers: headers of the user, all text.
    size: what counts for every limit: the bytes of body and key, and the characters of the headers.
    """

    topic: str
    body: bytes
    id: str
    type: str
    source: str
    time: datetime
    key: bytes | None = None
    content_type: str = JSON
    sequence: int | None = None
    only_group: str | None = None
    headers: Mapping[str, str] = field(default_factory=lambda: NO_HEADERS)
    size: int = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        size = len(self.body) + len(self.key or b"")
        if self.headers:  # a header that is no text is refused later, with a reason
            for name in self.headers:
                size += len(f"{name}{self.headers[name]}")
        self.size = size  # type: ignore[misc]  # frozen for others


def _blank_message() -> Message:
    return Message("topic", b"{}", str(uuid.uuid4()), "type", "reliamq", datetime.now(UTC))


@value
class Delivery:
    """One hand-over of a message to one member of a group.

    message: the message as it was published.  group: the subscriber that gets it.
    failures: how many attempts ended in a `reliamq.spi.Retry` that counts (C4).
    crashes: how many attempts were begun (`reliamq.spi.Subscription.begin`) and never settled, because the
        process died or the lease ended.
    redelivered: an earlier delivery was not settled, so reliamq calls `begin` before the handler starts.
    position: where the broker keeps the message, for people.
    receipt: identifies this delivery.  Only the backend knows what it means.
    A backend gives the first four fields.  Their defaults are for tests that call a handler: `Delivery(failures=2)`.
    """

    message: Message = field(default_factory=_blank_message)
    group: str = "group"
    position: str = ""
    receipt: Hashable = None
    failures: int = 0
    crashes: int = 0
    redelivered: bool = False

    @property
    def attempt(self) -> int:
        """The number of this attempt, from 1.  Earlier failures and crashes count, whichever worker had them (C4)."""
        return self.failures + self.crashes + 1


def rfc3339(time: datetime) -> str:
    """Return `time.isoformat()`, the form that CloudEvents need, in a quarter of the time."""
    global _second
    microsecond = time.microsecond
    if time.tzinfo is not UTC or not microsecond:
        return time.isoformat()
    first, last, text = _second
    if not first <= time <= last:
        first, last = time.replace(microsecond=0), time.replace(microsecond=999_999)
        text = time.isoformat()[:19]  # without the fraction of the second
        _second = first, last, text
    return f"{text}.{THOUSAND[microsecond // 1000]}{THOUSAND[microsecond % 1000]}+00:00"


THOUSAND = tuple(f"{number:03}" for number in range(1000))
_second = (datetime.max.replace(tzinfo=UTC), datetime.min.replace(tzinfo=UTC), "")
"""The last second that was formatted: its first and last moment, and its text.  The next message often has it too."""


def format_sequence(sequence: int) -> str:
    """Return the attribute `sequence`, padded with zeros because CloudEvents compares it as a string."""
    return str(sequence).zfill(20)


def is_structured(content_type: str) -> bool:
    """Return whether a content type announces a CloudEvent in structured mode, whatever other headers there are."""
    return content_type != JSON and content_type.lstrip().lower().startswith(STRUCTURED_MODE)


def structured_content_type(headers: Mapping[str, str]) -> str | None:
    """Return the header `content-type`, in any case, if it announces a CloudEvent in structured mode."""
    for name, text in headers.items():
        if name.lower() == "content-type" and is_structured(text):
            return text
    return None


def cloudevent_attributes(message: Message) -> dict[str, str]:
    """Return the CloudEvents attributes of a message, without a prefix (CloudEvents 1.0, binary mode).

    The key becomes the attribute `partitionkey`.  A key that is not UTF-8 is left out, because attributes are text;
    the broker carries it in its own field.
    """
    attributes = {
        "specversion": CLOUDEVENTS_VERSION,
        "id": message.id,
        "type": message.type,
        "source": message.source,
        "time": rfc3339(message.time),
        "datacontenttype": message.content_type,
    }
    if message.key is not None:
        with suppress(UnicodeDecodeError):
            attributes["partitionkey"] = message.key.decode()
    if message.sequence is not None:
        attributes["sequence"] = format_sequence(message.sequence)
    if message.only_group is not None:
        attributes["onlygroup"] = message.only_group
    return attributes


def message_from_attributes(
    topic: str, body: bytes, key: bytes | None, attributes: Mapping[str, str], headers: Mapping[str, str]
) -> Message:
    """Make a message from its CloudEvents attributes, even if another program than reliamq wrote them.

    Other programs choose ids that are unique only within their source, so the source is put before such an id.  A UUID
    stays as it is, and so does every id in a message that has the form of reliamq's own.
    Raises KeyError with the name of a missing attribute, and ValueError for a wrong one.  The backend then delivers the
    message as it is (C11), and `why_unreadable` explains the fault to people.
    """
    message_id, message_type, source = attributes["id"], attributes["type"], attributes["source"]
    time, sequence = attributes.get("time"), attributes.get("sequence")
    # reliamq always writes a media type, and times that end in an offset such as +00:00.  Its own ids must never
    # change, or effects would be repeated; so ids of programs that do the same stay as they are, too.
    if time is None or time[-1:] in "Zz" or "datacontenttype" not in attributes or not message_id:
        if not (message_id and message_type):  # a dead letter of reliamq's own may have no type
            raise ValueError(f"attribute '{'type' if message_id else 'id'}' is empty")
        message_id = with_source(source, message_id)
        sequence = sequence if sequence is not None and sequence.isdecimal() else None

    try:
        number = None if sequence is None else int(sequence)
    except ValueError:  # CloudEvents allows any string, but reliamq writes only integers
        number = None
        message_id = with_source(source, attributes["id"])

    content_type = attributes.get("datacontenttype")
    if content_type is None:
        content_type = structured_content_type(headers) or "application/octet-stream"

    return Message(  # arguments by name would double the time, and every message passes here
        topic,
        body,
        message_id,
        message_type,
        source,
        datetime.now(UTC) if time is None else _time_of(time),
        key,
        content_type,
        number,
        attributes.get("onlygroup"),
        MappingProxyType(dict(headers)) if headers else NO_HEADERS,
    )


def with_source(source: str, message_id: str) -> str:
    """Return an id that no message from another source has: a UUID as it is, or else the source and the id."""
    if UUID.fullmatch(message_id):
        return message_id
    whole = f"{source} {message_id}"  # a source is a URI-reference, which has no space
    # Tables hold no longer ids
    return whole if len(whole) <= MAX_ID_CHARACTERS else blake2b(whole.encode(), digest_size=16).hexdigest()


def _time_of(text: str) -> datetime:
    try:
        return datetime.fromisoformat(text.upper())  # RFC 3339 allows a lower-case t and z
    except ValueError as error:
        raise ValueError(f"attribute 'time' is no time as RFC 3339 writes it: '{text}'") from error


def why_unreadable(headers: Mapping[str, str]) -> str:
    """Explain to people why `message_from_attributes` could not read a message.

    headers: all headers of the message; the attributes are among them, with the prefix of the broker.
    """
    attributes = {re.split("[_:]", name)[-1]: text for name, text in headers.items()}
    try:
        message_from_attributes("", b"", None, attributes, NO_HEADERS)
    except KeyError as error:
        return f"it has no CloudEvents attribute {error}"
    except ValueError as error:
        return f"its CloudEvents {error}"
    return "its headers are not all text" if attributes["type"] else "it does not say what it is (attribute 'type')"
