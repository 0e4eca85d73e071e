"""A message, as it is published, and a delivery, as a group receives it.

Messages carry the attributes of CloudEvents 1.0 (id, source, type, time), so that programs in other languages can read
them. Each backend adds the prefix that its broker uses, such as `ce_id` or `cloudEvents:id`.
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
MAX_ID_CHARACTERS = 200  # the column width in the outbox and inbox tables
CORRELATION_HEADER = "correlationid"
CAUSATION_HEADER = "causationid"
UUID = re.compile("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


@value
class Message:
    """A message as it is published.

    Attributes:
        topic: The name of the destination topic.
        body: The payload, which is opaque to backends.
        id: Identifies the message. It stays the same when the message is retried (P4) or replayed.
        type: The type of the payload, which selects the handler.
        source: A URI reference that identifies the publishing application.
        time: When the message was created, with a time zone.
        key: Messages with the same key are handled sequentially, in order (C3). None if order does not matter.
        content_type: The media type of the body.
        sequence: A number from the outbox that increases within a key, with gaps (O3). It reveals late duplicates.
        only_group: If set, only this group receives the message. A replayed dead letter has it, because the other
            groups have already handled the message.
        headers: The user's headers, as text.
        size: The size to which all limits apply: the bytes of body and key, plus the characters of the headers.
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
        if self.headers:  # a header that is not a string is rejected later, with a clear error
            for name in self.headers:
                size += len(f"{name}{self.headers[name]}")
        self.size = size  # type: ignore[misc]  # frozen only for type checkers

    @property
    def correlation_id(self) -> str | None:
        """The id that all messages of its chain share, or None. The first message of a chain usually has none."""
        return extension_of(self.headers, CORRELATION_HEADER)

    @property
    def causation_id(self) -> str | None:
        """The id of the message whose handler created this one, or None."""
        return extension_of(self.headers, CAUSATION_HEADER)


def extension_of(headers: Mapping[str, str], name: str) -> str | None:
    """Return a CloudEvents extension attribute, which external producers prefix on Kafka and RabbitMQ."""
    if not headers:
        return None
    return headers.get(name) or headers.get(f"ce_{name}") or headers.get(f"cloudEvents:{name}") or None


def _blank_message() -> Message:
    return Message("topic", b"{}", str(uuid.uuid4()), "type", "reliamq", datetime.now(UTC))


@value
class Delivery:
    """One delivery of a message to one consumer of a group.

    A backend sets at least `message`, `group`, `position` and `receipt`. Their defaults are for tests that call a
    handler directly: `Delivery(failures=2, is_last_attempt=True)`.

    Attributes:
        message: The message as it was published.
        group: The consumer group that receives it.
        position: The message's position on the broker, in human-readable form.
        receipt: Identifies this delivery. It is opaque to everything but the backend.
        failures: How many attempts ended in a `reliamq.spi.Retry` that counts (C4).
        crashes: How many attempts were started (`reliamq.spi.Subscription.begin`) but never settled, because the
            process died or the lease expired.
        redelivered: Whether an earlier delivery was left unsettled. If so, reliamq calls `begin` before the handler
            starts.
        is_last_attempt: Whether `attempt` has reached `attempts` of the handler's `Backoff`, so that a failure is
            dead-lettered. The exception can override that: `DeadLetter` and `Backoff.never` end any attempt with a dead
            letter, an entry of `Backoff.on` has its own `attempts`, and a circuit breaker postpones the message. It is
            False in a batch of several messages, because they are retried one at a time. Backends do not set it.
    """

    message: Message = field(default_factory=_blank_message)
    group: str = "group"
    position: str = ""
    receipt: Hashable = None
    failures: int = 0
    crashes: int = 0
    redelivered: bool = False
    is_last_attempt: bool = False

    @property
    def attempt(self) -> int:
        """The number of this attempt, starting at 1. Earlier failures and crashes on any worker count (C4)."""
        return self.failures + self.crashes + 1


def rfc3339(time: datetime) -> str:
    """Return `time.isoformat()`, the format that CloudEvents requires, about four times as fast."""
    global _cached_second
    microsecond = time.microsecond
    if time.tzinfo is not UTC or not microsecond:
        return time.isoformat()

    first, last, text = _cached_second
    if not first <= time <= last:
        first = time.replace(microsecond=0)
        last = time.replace(microsecond=999_999)
        text = time.isoformat()[:19]  # without the fraction of the second
        _cached_second = first, last, text

    return f"{text}.{THREE_DIGITS[microsecond // 1000]}{THREE_DIGITS[microsecond % 1000]}+00:00"


THREE_DIGITS = tuple(f"{number:03}" for number in range(1000))
_cached_second = (datetime.max.replace(tzinfo=UTC), datetime.min.replace(tzinfo=UTC), "")
"""The start, end and text of the second that was formatted last. Consecutive messages often share it."""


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

    The key becomes the attribute `partitionkey`. A key that is not UTF-8 is left out, because attributes are text;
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
    """Build a message from its CloudEvents attributes, which an external producer may have written.

    External ids are unique only within their source, so they are prefixed with the source. A UUID is left unchanged,
    and so is the id of any message in reliamq's own format.

    If this raises, the backend delivers the message as it is (C11), and `why_unreadable` describes the problem.

    Raises:
        KeyError: An attribute is missing. The error contains its name.
        ValueError: An attribute is invalid.
    """
    message_id = attributes["id"]
    message_type = attributes["type"]
    source = attributes["source"]
    time = attributes.get("time")
    sequence = attributes.get("sequence")

    # reliamq always writes a media type, and times that end in an offset such as +00:00. Its own ids must never
    # change, or effects would be repeated. So the ids of external producers that use this format are kept as well.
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

    return Message(  # keyword arguments would take twice as long, and this runs for every message
        topic,
        body,
        message_id,
        message_type,
        source,
        datetime.now(UTC) if time is None else _parse_time(time),
        key,
        content_type,
        number,
        attributes.get("onlygroup"),
        MappingProxyType(dict(headers)) if headers else NO_HEADERS,
    )


def with_source(source: str, message_id: str) -> str:
    """Return an id that is unique across sources: a UUID unchanged, and any other id prefixed with the source."""
    if UUID.fullmatch(message_id):
        return message_id

    qualified = f"{source} {message_id}"  # a source is a URI reference, which contains no space
    if len(qualified) <= MAX_ID_CHARACTERS:
        return qualified
    return blake2b(qualified.encode(), digest_size=16).hexdigest()


def _parse_time(text: str) -> datetime:
    try:
        return datetime.fromisoformat(text.upper())  # RFC 3339 allows a lower-case t and z
    except ValueError as error:
        raise ValueError(f"attribute 'time' is not an RFC 3339 timestamp: '{text}'") from error


def why_unreadable(headers: Mapping[str, str]) -> str:
    """Describe why `message_from_attributes` could not read a message.

    Args:
        headers: All headers of the message, including the attributes with the broker's prefix.
    """
    attributes = {re.split("[_:]", name)[-1]: text for name, text in headers.items()}
    try:
        message_from_attributes("", b"", None, attributes, NO_HEADERS)
    except KeyError as error:
        return f"it has no CloudEvents attribute {error}"
    except ValueError as error:
        return f"its CloudEvents {error}"

    return "its headers are not all text" if attributes["type"] else "its CloudEvents attribute 'type' is empty"
