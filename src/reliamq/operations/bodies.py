"""Turns the stored body of a topic with a serializer, encryption or a claim check into text for an operator.

The callers decide whether the operator may see the body. Nothing here raises: a failure becomes a note.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import anyio
from pydantic import BaseModel

from reliamq.runtime.errors import summarize_error
from reliamq.spi import EffectBusy, Message, Undecodable
from reliamq.topics import Topic
from reliamq.topics.bodies import OmittedBody
from reliamq.topics.formats import JSON_FORMAT
from reliamq.topics.json.exact import dump_exact
from reliamq.topics.transforms import CLAIM_CHECK_TYPE

__all__ = ["MAX_SHOWN_BYTES", "ShownBody", "has_codec", "show_body", "show_body_offline"]

MAX_SHOWN_BYTES = 1024 * 1024
MAX_DECODED_BYTES = 4 * 1024 * 1024
"""A larger body is neither downloaded nor deserialized."""
TIMEOUT_SECONDS = 10.0
USE_COMMAND = "the 'show' command fetches it"


@dataclass(frozen=True, slots=True, repr=False)
class ShownBody:
    """A body as text, and an explanation if the text is incomplete or not decoded. `note` is otherwise empty."""

    text: str
    note: str = ""


def has_codec(topic: Topic[Any] | None) -> bool:
    """Return whether the topic is known, and stores something other than plain JSON."""
    return topic is not None and (topic.reader.format is not JSON_FORMAT or topic.codec.needs_unwrap)


async def show_body(message: Message, topic: Topic[Any] | None) -> ShownBody:
    """Return a body as text. This may download the body and its schema. The application need not be open."""
    if topic is None or not has_codec(topic):
        return _as_it_is(message)

    size = topic.codec.download_size(message)
    if size > MAX_DECODED_BYTES:
        return _as_stored(message, f"its {size:,} bytes in the object store are more than {MAX_DECODED_BYTES:,}")
    if message.content_type != CLAIM_CHECK_TYPE and not topic.reader.format.needs_prepare:
        return show_body_offline(message, topic)

    try:
        with anyio.fail_after(TIMEOUT_SECONDS):
            async with topic.codec.opened():
                return _decode(await topic.codec.unwrap(message), topic)
    except Exception as error:  # shown to the operator
        return _as_stored(message, _describe(error))


def show_body_offline(message: Message, topic: Topic[Any] | None) -> ShownBody:
    """Return a body as text, without the network. Any thread may call this."""
    if topic is None or not has_codec(topic):
        return _as_it_is(message)
    if isinstance(message.body, OmittedBody):
        return ShownBody("", f"The body is too large for a list; {USE_COMMAND}.")
    if message.content_type == CLAIM_CHECK_TYPE:
        return _as_stored(message, f"it is in the object store; {USE_COMMAND}")

    try:
        decrypted = topic.codec.unwrap_offline(message)
        if not topic.reader.format.is_prepared(decrypted):
            return _as_stored(message, f"its schema is in the registry; {USE_COMMAND}")
        return _decode(decrypted, topic)
    except Exception as error:  # shown to the operator
        return _as_stored(message, _describe(error))


def _decode(message: Message, topic: Topic[Any]) -> ShownBody:
    """Return an unwrapped body as JSON, or as it is if its format has no fields or it is invalid."""
    if len(message.body) > MAX_DECODED_BYTES:
        return _shortened(message.body)

    data = message.body
    try:
        if topic.reader.format is not JSON_FORMAT:
            data = _to_json(message, topic) or data
        if topic.sensitive:  # the dead letter's reason does not say what is invalid
            topic.decode(message)
    except Exception as error:  # includes the errors of validators and of custom serializers
        return _shortened(data, f"The body is invalid: {_describe(error)}.")
    return _shortened(data)


def _to_json(message: Message, topic: Topic[Any]) -> bytes | None:
    body_format = topic.reader.format
    if body_format.has_fields:  # as it was written, even if no model accepts it
        return dump_exact(_without_bytes(body_format.fields_of(message.body, message.type)))

    model = topic.reader.read(message)
    return dump_exact(_without_bytes(model.model_dump())) if isinstance(model, BaseModel) else None


def _without_bytes(value: object) -> object:
    if isinstance(value, bytes):
        return _to_text(value)
    if isinstance(value, dict):
        return {name: _without_bytes(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_without_bytes(item) for item in value]
    return value


def _as_it_is(message: Message) -> ShownBody:
    return ShownBody(_to_text(message.body))


def _as_stored(message: Message, reason: str) -> ShownBody:
    return _shortened(message.body, f"The body is shown as it is stored, and not decoded: {reason}.")


def _shortened(data: bytes, note: str = "") -> ShownBody:
    if len(data) > MAX_SHOWN_BYTES:
        note = f"{note} Only the first {MAX_SHOWN_BYTES:,} of {len(data):,} bytes are shown.".lstrip()
    return ShownBody(_to_text(data[:MAX_SHOWN_BYTES]), note)


def _to_text(data: bytes) -> str:
    return data.decode(errors="backslashreplace")


def _describe(error: Exception) -> str:
    if isinstance(error, Undecodable):
        return error.detail.partition("\n")[0]
    if isinstance(error, EffectBusy):
        return str(error).rpartition("; try again")[0]
    return summarize_error(error)
