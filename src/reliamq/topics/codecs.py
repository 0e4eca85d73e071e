"""Extension point for the wire format of a topic: serializers and transforms.

Publishing serializes the model, applies each transform's `wrap` in the order in which the transforms were added, and
then checks the size. Consuming applies each `unwrap` in reverse order, awaits the serializer's `prepare`, applies the
upcasts, and deserializes the body. The outbox, the broker and the dead-letter queue only ever hold the wrapped form.

The arguments `serializer=`, `encryption=` and `claim_check=` of a topic attach themselves, in this order, so that this
package imports none of them. They call `Topic._set_serializer`, `Topic._add_transform` and `Topic._add_resource`.

An unavailable dependency is an outage: raise `EffectBusy`. Only bytes that can never be read are `Undecodable`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Protocol, TypeAlias, runtime_checkable

import anyio

from reliamq.spi import Message, Undecodable

__all__ = [
    "CLAIM_CHECK_TYPE",
    "ENCRYPTED_TYPE",
    "WRAPPED_TYPES",
    "ClaimCheckOption",
    "Decrypting",
    "EncryptionOption",
    "ModelSerializer",
    "Offloading",
    "OmittedBody",
    "Preparing",
    "Serializer",
    "SerializerFactory",
    "SerializerOption",
    "Transform",
    "UnknownKey",
    "with_payload",
]

CLAIM_CHECK_TYPE = "application/vnd.reliamq.claim-check"
"""The content type of a message whose body is a reference to an object in the object store."""
ENCRYPTED_TYPE = "application/vnd.reliamq.encrypted"
"""The start of the content type of an encrypted message. The key id follows it."""
WRAPPED_TYPES = (CLAIM_CHECK_TYPE, ENCRYPTED_TYPE)


@runtime_checkable
class SerializerOption(Protocol):
    """A built-in value of `serializer=`."""

    def _attach_serializer(self, topic: Any, /) -> None:
        """Set the format of a new topic, without I/O. One value may be attached to several topics."""


@runtime_checkable
class EncryptionOption(Protocol):
    """The value of `encryption=`."""

    def _attach_encryption(self, topic: Any, /) -> None:
        """Add the transform to a new topic, without I/O. One value may be attached to several topics."""


@runtime_checkable
class ClaimCheckOption(Protocol):
    """The value of `claim_check=`."""

    def _attach_claim_check(self, topic: Any, /) -> None:
        """Add the transform to a new topic, without I/O. One value may be attached to several topics."""


@runtime_checkable
class Serializer(Protocol):
    """A custom format for the bodies of a topic. The topic's models may then be any classes.

    Both methods must be thread-safe, and must not do I/O: they run in transactions and in the event loop.
    """

    @property
    def content_type(self) -> str:
        """The media type of the bodies, such as `application/msgpack`."""

    def serialize(self, model: Any, /) -> bytes:
        """Return the body for an instance of one of the topic's models.

        Raises:
            ValueError: It would not arrive unchanged. The publisher gets `InvalidMessage`.
        """

    def deserialize(self, body: bytes, model_class: type[Any], /) -> Any:
        """Return the instance of `model_class` that a body contains.

        Raises:
            ValueError: The body is invalid. The message is dead-lettered without a retry. Any other exception fails
                the attempt, and the handler's retry policy applies.
        """


class ModelSerializer(Protocol):
    """Converts instances of one model class to bytes and back. The default is `JsonSerializer`."""

    @property
    def content_type(self) -> str:
        """The media type of the serialized body, such as `application/json`."""

    def serialize(self, model: Any, /) -> bytes:
        """Return the message body for a model.

        Raises:
            ValueError: The model cannot be serialized. The publisher gets `InvalidMessage`.
        """

    def deserialize(self, body: bytes, /) -> Any:
        """Return the model in a message body.

        Raises:
            ValueError: The body is invalid. The message is dead-lettered without a retry (C11).
        """


@runtime_checkable
class Preparing(Protocol):
    """A `ModelSerializer` that must fetch something, such as the writer's schema, before it can deserialize a body."""

    async def prepare(self, message: Message, /) -> None:
        """Fetch and cache what `deserialize` needs for an unwrapped message. The errors are those of `unwrap`.

        If the message's type has an upcast but no model, the serializer of the topic's first model is called.
        """


SerializerFactory: TypeAlias = Callable[[type[Any]], ModelSerializer]
"""Creates the serializer for one model class. It is called once for each model of the topic."""


class Transform(Protocol):
    """Changes the stored form of a message, for example to compress or encrypt its body.

    Only the body, the content type and the headers of a returned message are used, so a transform cannot affect
    routing, ordering or deduplication. It must preserve headers that it did not add. With tenants, the id and the key
    get the tenant's prefix after `wrap`.
    """

    def wrap(self, message: Message, /) -> Message:
        """Return the message to store.

        This method is synchronous because `outbox.add` is. It may run inside the caller's transaction.

        Raises:
            ValueError: The message cannot be wrapped. The publisher gets `InvalidMessage`.
        """

    async def unwrap(self, message: Message, /) -> Message:
        """Reverse `wrap`. The handler and the middleware see the result.

        It is called before each attempt, and only if the message's type has a handler in the group, or an upcast. The
        handler's timeout has not started. Any exception other than the following fails the attempt, and the handler's
        retry policy applies. The text of these two is shown even on a sensitive topic, so it must not quote the body.

        Raises:
            Undecodable: The message is invalid. It is dead-lettered without a retry (C11).
            EffectBusy: A dependency is unavailable. The message waits in order, and the attempt does not count.
        """


@runtime_checkable
class Offloading(Protocol):
    """A `Transform` that keeps bodies outside the broker."""

    async def offload(self, message: Message, /) -> Message:
        """Store the large body of a wrapped message, and return the message to send to the broker."""

    def preview(self, message: Message, /) -> Message:
        """Return a message as large as the one that the broker will get, without I/O. Size limits apply to it."""

    def download_size(self, message: Message, /) -> int:
        """Return the most bytes that `unwrap` downloads for a message: 0 if its body is inline, or if it is invalid.

        A consumer holds at most `worker.prefetch_bytes` of downloaded bodies, or one larger body. This must not raise.
        """


@runtime_checkable
class Decrypting(Protocol):
    """A `Transform` that needs a key, but no network."""

    async def load_keys(self, max_wait: float, stop: anyio.Event) -> None:
        """Read the keys, when a worker starts. Relays never call this.

        Args:
            max_wait: The seconds after which a function that fails to supply the keys is no longer retried.
            stop: Ends the retries early.

        Raises:
            ConfigurationError: The keys are missing or invalid.
        """

    def decrypt(self, message: Message, /) -> Message:
        """Return an encrypted message as `unwrap` does, and any other message unchanged."""

    def check_encrypted(self, message: Message, /) -> None:
        """Raise InvalidMessage if publishing a message would store plaintext, as with one that a handler received."""


class UnknownKey(Undecodable):
    """A message is encrypted with a key that this process lacks. It waits as long as one of an unknown type (C14)."""

    key_id = ""


class OmittedBody(bytes):
    """An empty value in place of a large body that was not loaded from the outbox. It must never be published."""

    __slots__ = ()


def with_payload(message: Message, transformed: Message) -> Message:
    """Return `message` with the fields that a transform may change taken from `transformed`."""
    return replace(message, body=transformed.body, content_type=transformed.content_type, headers=transformed.headers)
