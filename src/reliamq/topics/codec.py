"""The codec of a topic: its serializer, its transforms and their resources.

Publishing serializes the model, applies each transform's `wrap` in the order in which the transforms were added, and
then checks the size. Consuming applies each `unwrap` in reverse order, awaits the format's `prepare`, applies the
upcasts, and deserializes the body. The outbox, the broker and the dead-letter queue only ever hold the wrapped form.

An unavailable dependency is an outage: raise `EffectBusy`. Only bytes that can never be read are `Undecodable`.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from typing import NoReturn

import anyio

from reliamq.spi import ConfigurationError, InvalidMessage, Message, Undecodable
from reliamq.spi.arguments import need
from reliamq.spi.messages import is_structured
from reliamq.telemetry.errors import mark_safe
from reliamq.topics.binding import TopicBinding
from reliamq.topics.external import CloudEvents, Plain
from reliamq.topics.formats import Format
from reliamq.topics.reading.reader import Reader
from reliamq.topics.resources import Resource, Resources
from reliamq.topics.serializer import SerializerFactory
from reliamq.topics.transforms import CLAIM_CHECK_TYPE, ENCRYPTED_TYPE, WRAPPED_TYPES, WRAPPERS, Transform, Wrapper
from reliamq.topics.versions import Upcast, check_type

__all__ = ["Codec"]

NO_UPCASTS = "topic '{}': upcasts cannot be combined with {}, because they need the body as a dict"


class Codec:
    """Converts the messages of one topic to their stored form and back. It is not part of the public API.

    Args:
        topic: The topic's name.
        reader: The topic's message types and upcasts.
        external: The message format if the topic is external.

    Attributes:
        transforms: The transforms, in the order in which they wrap.
        needs_wrap: Whether a new message must go through `wrap`.
        has_downloads: Whether some bodies are kept outside the broker.
        is_encrypted: Whether a transform hides the bodies.
    """

    def __init__(self, topic: str, reader: Reader, external: CloudEvents | Plain | None) -> None:
        self._topic = topic
        self._reader = reader
        self._external = external
        self._resources = Resources()
        self._binding: TopicBinding | None = None
        self._unreadable_types = WRAPPED_TYPES

        self.transforms: tuple[Transform, ...] = ()
        self.needs_wrap = isinstance(external, Plain)
        self.has_downloads = False
        self.is_encrypted = False

    # --- declaring -------------------------------------------------------------------------------------------------

    def set_serializer(self, factory: SerializerFactory, body_format: Format | None = None) -> None:
        """Replace JSON with another format for all models of the topic. Without `body_format`, bodies are opaque.

        Raises:
            ConfigurationError: The format does not support the topic's options, or the content type is invalid.
        """
        serializers = {model: factory(model) for model in self._reader.by_model}
        what = f"topic '{self._topic}': the serializer's content_type"
        for serializer in serializers.values():
            check_type(what, serializer.content_type)
            is_envelope = is_structured(serializer.content_type)
            need(not is_envelope, what, "the media type of the data, not of a CloudEvent", serializer.content_type)

        body_format = body_format or Format("a custom serializer", next(iter(serializers.values())).content_type)
        if self._reader.upcasts and not body_format.has_upcasts:
            raise ConfigurationError(NO_UPCASTS.format(self._topic, body_format.name))

        self._reader.use_format(body_format)
        for model, serializer in serializers.items():
            self._reader.by_model[model].serializer = serializer

    def add_upcast(self, message_type: str, function: Upcast) -> None:
        """See `reliamq.Topic.upcast`."""
        if not self._reader.format.has_upcasts:
            raise ConfigurationError(NO_UPCASTS.format(self._topic, self._reader.format.name))
        self._reader.upcasts.add(self._topic, message_type, function)

    def add_transform(self, transform: Transform) -> None:
        """Apply a transform to every message, after the transforms that were added earlier.

        Raises:
            ConfigurationError: The topic is external.
        """
        if self._external is not None:
            raise ConfigurationError(
                f"topic '{self._topic}' is external, so it cannot have {transform.name}: "
                "another application defines its format"
            )

        self.transforms += (transform,)
        self.needs_wrap = True
        self.has_downloads |= transform.has_downloads
        self.is_encrypted |= transform.content_type == ENCRYPTED_TYPE
        self._unreadable_types = tuple(name for name in self._unreadable_types if name != transform.content_type)

    def add_resource(self, resource: Resource) -> None:
        """Enter a context manager whenever the topic is in use. See `reliamq.topics.resources`."""
        self._resources.add(resource)

    # --- lifecycle -------------------------------------------------------------------------------------------------

    def bind(self, binding: TopicBinding | None) -> None:
        """Open the resources with the settings and the clock of this application from now on."""
        self._binding = binding

    def opened(self) -> AbstractAsyncContextManager[None]:
        """Keep the resources open during the block. `unwrap` needs them. Blocks may nest and overlap."""
        if not self._resources or self._binding is None:
            return nullcontext()
        return self._resources.opened(self._binding)

    async def start_consuming(self, max_wait: float, stop: anyio.Event) -> None:
        """See `Transform.start_consuming`."""
        for transform in self.transforms:
            await transform.start_consuming(max_wait, stop)

    # --- publishing ------------------------------------------------------------------------------------------------

    def wrap(self, message: Message) -> Message:
        """Return the stored form of a new message. Raises InvalidMessage."""
        if isinstance(self._external, Plain):
            try:
                return self._external.prepare(message, self._reader.format, self._reader)
            except ValueError as error:
                raise InvalidMessage(self._topic, message.id, str(error)) from error

        for transform in self.transforms:
            try:
                message = _with_payload(message, transform.wrap(message))
            except ValueError as error:
                raise InvalidMessage(self._topic, message.id, f"{type(transform).__name__} failed: {error}") from error
        return message

    def check_wrapped(self, message: Message) -> None:
        """See `Transform.check_wrapped`."""
        for transform in self.transforms:
            transform.check_wrapped(message)

    def reject(self, model: object, message_id: str, reason: str, error: Exception) -> NoReturn:
        """Raise InvalidMessage for a model, with `error` as its cause unless a transform conceals that."""
        for transform in self.transforms:
            if (concealed := transform.conceal_error(reason, model, error)) is not None:
                raise InvalidMessage(self._topic, message_id, concealed) from None
        raise InvalidMessage(self._topic, message_id, f"{reason}: {error}") from error

    def preview(self, message: Message) -> Message:
        """Return a message as large as the one that the broker gets in place of a wrapped message."""
        if self.has_downloads:
            for transform in self.transforms:
                message = transform.preview(message)
        return message

    def exempt_bytes(self, message: Message) -> int:
        """Return how many bytes of a wrapped message never reach the broker, and so count toward no size limit."""
        return message.size - self.preview(message).size if self.has_downloads else 0

    # --- consuming -------------------------------------------------------------------------------------------------

    @property
    def needs_unwrap(self) -> bool:
        """Whether a stored message must go through `unwrap` before it is decoded."""
        return bool(self.transforms) or self._reader.format.needs_prepare

    def download_size(self, message: Message) -> int:
        """Return how many bytes `unwrap` downloads for a message."""
        size = 0
        if self.has_downloads:
            for transform in self.transforms:
                size += transform.download_size(message)
        return size

    async def unwrap(self, message: Message) -> Message:
        """Return an identified message with its original body, or still wrapped if there is a `missing_wrapper`.

        Raises:
            Undecodable: The message is invalid.
            EffectBusy: A dependency of a transform or of the serializer is unavailable.
        """
        if message.content_type.startswith(self._unreadable_types):  # an inner transform might reject it as invalid
            return message

        try:
            for transform in reversed(self.transforms):
                message = _with_payload(message, await transform.unwrap(message))
        except Undecodable as error:
            mark_safe(error)
            raise

        if self._reader.format.needs_prepare:
            await self._reader.format.prepare(message)
        return message

    def missing_wrapper(self, unwrapped: Message) -> Wrapper | None:
        """Return the option that the topic lacks if the result of `unwrap` is still wrapped, or else None."""
        if unwrapped.content_type.startswith(WRAPPED_TYPES):
            for start, wrapper in WRAPPERS.items():
                if unwrapped.content_type.startswith(start):
                    return wrapper
        return None

    def unwrap_offline(self, message: Message) -> Message:
        """Reverse the transforms that need no network. The message may be unwrapped already. Raises Undecodable."""
        for transform in reversed(self.transforms):
            message = transform.unwrap_offline(message)
        return message

    def to_readable(self, message: Message) -> Message:
        """Unwrap, identify and upcast a message for `Reader.read`, without the network. Raises Undecodable."""
        if message.content_type == CLAIM_CHECK_TYPE:
            raise Undecodable("", message.id, "its body is in the object store, and only a worker downloads it")
        if self.transforms:
            message = self.unwrap_offline(message)

        reader = self._reader
        if message.content_type in reader.format.misread_content_types:
            problem = f"its body is {message.content_type}, but the topic reads {reader.format.name}"
            raise Undecodable("", message.id, f"{problem}; restore the topic's former serializer, then replay it")
        return reader.update(reader.identify(message))


def _with_payload(message: Message, transformed: Message) -> Message:
    """Return `message` with the fields that a transform may change taken from `transformed`."""
    return replace(message, body=transformed.body, content_type=transformed.content_type, headers=transformed.headers)
