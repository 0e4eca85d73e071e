"""The `Topic` class, which declares a stream of messages and publishes through its application."""

from __future__ import annotations

import builtins
import inspect
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any, Protocol, Unpack, get_args, overload

from reliamq.runtime.unprotected import DIRECT_PUBLISH, warn_if_transactional
from reliamq.spi import (
    ConfigurationError,
    Confirmation,
    Durability,
    GroupSpec,
    Message,
    NotSupported,
    TopicSpec,
)
from reliamq.spi.arguments import check_name, check_time, check_whole_number, need
from reliamq.spi.messages import JSON, NO_HEADERS
from reliamq.topics.binding import TopicBinding
from reliamq.topics.codec import Codec
from reliamq.topics.correlation import with_correlation_id
from reliamq.topics.delay import due_header
from reliamq.topics.encoding import encode, new_message_id
from reliamq.topics.external import CloudEvents, Plain
from reliamq.topics.namespaces import SINGLE_NAMESPACE
from reliamq.topics.options import (
    ClaimCheckOption,
    EncryptionOption,
    SerializerOption,
    attach_options,
    check_key,
    checked_groups,
    checked_source,
)
from reliamq.topics.reading.reader import Reader
from reliamq.topics.serializer import Serializer
from reliamq.topics.typed import Key, Unknown as Unknown, WithSource
from reliamq.topics.versions import Upcast, check_type, type_name

__all__ = ["DEFAULT_DEADLINE", "DEFAULT_MAX_MESSAGE_BYTES", "DEFAULT_RETENTION", "Topic", "new_message_id"]

DEFAULT_DEADLINE = timedelta(seconds=30)
DEFAULT_MAX_MESSAGE_BYTES = 1_048_576
DEFAULT_RETENTION = timedelta(days=7)


class _UnsetSource(str):
    """Equal to the default of the `source` setting, but distinguishable from an explicit argument."""

    __slots__ = ()


_UNSET_SOURCE = _UnsetSource("reliamq")


class PublishCall(Protocol):
    """The function that an application gives a topic for publishing messages."""

    def __call__(self, message: Message, *, deadline: timedelta) -> Awaitable[Confirmation]: ...


class Topic[M]:
    """A named stream of messages.

    Args:
        name: The name of the topic on the broker.
        *models: The classes of its messages: pydantic models, dataclasses or msgspec structs, unless `serializer` takes
            others. Messages with the same key are handled in order, even if their models differ.
        key: Returns the ordering key of a model: a string, bytes, an integer or a UUID. Without it, messages are
            unordered.
        groups: Consumer groups that must exist before the first message is published. Groups with handlers in this
            application are included automatically.
        durability: The failures that a confirmed message must survive, as a `Durability` or its name. Defaults to the
            application's setting.
        retention: How long a message is kept for new groups. It is never removed before all groups acknowledge it.
        max_message_bytes: Larger messages are rejected before they are sent (P6).
        source: A URI reference that identifies the publisher (the CloudEvents `source`). Defaults to the application's
            setting.
        external: Marks a topic that an external system owns, and describes its message format: `CloudEvents()` or
            `Plain(…)`. reliamq does not modify an external topic, and ignores `retention` (C13).
        unknown: What to do with a message whose type the topic does not declare (C14). `"wait"` retries it, blocking
            later messages with the same key, until a version that knows the type is deployed. It is dead-lettered after
            `worker.unknown_patience`. `"give way"` does the same with non-blocking retries. `"pass"` skips it
            permanently.
        broker: The name of the topic's broker in the `brokers` setting. Defaults to the `broker` setting.
        partitions: How many partitions the topic gets when it is created, which limits the active workers of a group.
            Defaults to the broker's setting `partitions`. `reliamq repartition` raises the number of an existing topic.
        sensitive: If true, the dashboard and the CLI hide message bodies until an operator requests one, and logs and
            dead letters omit the text of handler errors.
        serializer: The format of bodies: one from `reliamq.serializers`, or a custom `Serializer`. Defaults to JSON.
        encryption: A `reliamq.encryption.Keyring`, with which bodies are encrypted. It implies `sensitive`.
        claim_check: A `reliamq.claim_check.ClaimCheck`, which keeps large bodies in an object store.
        foreign: An alias of `external`.

    Raises:
        ConfigurationError: An argument is invalid. The error names it.
    """

    # The overloads are for type checkers; see reliamq.topics.typed
    @overload
    def __init__[A, B](
        self: Topic[A | B],
        name: str,
        a: type[A],
        b: type[B],
        /,
        *,
        key: Key[A | B] | None = None,
        **rest: Unpack[WithSource],
    ) -> None: ...
    @overload
    def __init__[A, B, C](
        self: Topic[A | B | C],
        name: str,
        a: type[A],
        b: type[B],
        c: type[C],
        /,
        *,
        key: Key[A | B | C] | None = None,
        **rest: Unpack[WithSource],
    ) -> None: ...
    @overload
    def __init__[A, B, C, D](
        self: Topic[A | B | C | D],
        name: str,
        a: type[A],
        b: type[B],
        c: type[C],
        d: type[D],
        /,
        *,
        key: Key[A | B | C | D] | None = None,
        **rest: Unpack[WithSource],
    ) -> None: ...
    @overload
    def __init__[A, B, C, D, E](
        self: Topic[A | B | C | D | E],
        name: str,
        a: type[A],
        b: type[B],
        c: type[C],
        d: type[D],
        e: type[E],
        /,
        *,
        key: Key[A | B | C | D | E] | None = None,
        **rest: Unpack[WithSource],
    ) -> None: ...
    @overload
    def __init__(self, name: str, *models: type[M], key: Key[M] | None = None, **rest: Unpack[WithSource]) -> None: ...

    def __init__(
        self,
        name: str,
        *models: type[Any],
        key: Key[Any] | None = None,
        groups: Sequence[str | GroupSpec] = (),
        durability: Durability | str | None = None,
        retention: timedelta = DEFAULT_RETENTION,
        max_message_bytes: int = DEFAULT_MAX_MESSAGE_BYTES,
        source: str | None = _UNSET_SOURCE,
        external: CloudEvents | Plain | None = None,
        unknown: Unknown = "wait",
        broker: str | None = None,
        partitions: int | None = None,
        sensitive: bool = False,
        serializer: SerializerOption | Serializer | None = None,
        encryption: EncryptionOption | None = None,
        claim_check: ClaimCheckOption | None = None,
        foreign: CloudEvents | Plain | None = None,
    ) -> None:
        check_name("topic name", name)
        if broker is not None:
            check_name(f"topic '{name}': broker", broker)

        self.name = name
        self.broker = broker
        self.partitions = partitions
        self.models: tuple[type[M], ...] = models
        self._own_source = None if source is None or source is _UNSET_SOURCE else checked_source(name, source)
        self._source = self._own_source
        self.key: Key[M] | None = key
        self.groups = checked_groups(name, groups)
        self.durability = None if durability is None else Durability.named(f"topic '{name}': durability", durability)
        self.retention = retention
        self.max_message_bytes = max_message_bytes
        self.unknown = unknown
        self.sensitive = sensitive

        check_key(name, key)
        check_time(f"topic '{name}': retention", retention, may_be_zero=True)
        check_whole_number(f"topic '{name}': max_message_bytes", max_message_bytes, least=1)
        if partitions is not None:
            check_whole_number(f"topic '{name}': partitions", partitions, least=1)
            is_own = external is None and foreign is None
            need(is_own, f"topic '{name}': partitions", "None, because the topic is external", partitions)
        need(unknown in get_args(Unknown), f"topic '{name}': unknown", f"one of {get_args(Unknown)}", unknown)
        need(isinstance(sensitive, bool), f"topic '{name}': sensitive", "True or False", sensitive)
        if foreign is not None and external is not None:
            raise ConfigurationError(f"topic '{name}': foreign= is an alias of external=; pass only external=")

        self.foreign = foreign if external is None else external
        self.reader = Reader(
            name, models, self.foreign, key, has_serializer=serializer is not None, skips_unknown=unknown == "pass"
        )
        self.codec = Codec(name, self.reader, self.foreign)

        self._publish: PublishCall | None = None
        self.home: TopicBinding | None = None
        self.namespaces = SINGLE_NAMESPACE

        attach_options(self, serializer, encryption, claim_check)

    def __repr__(self) -> str:
        return f"<Topic '{self.name}' of {', '.join(self.reader.by_type)}>"

    @property
    def source(self) -> str:
        """The CloudEvents `source` of the topic's messages.

        Raises:
            ConfigurationError: The application's `source` setting is invalid.
        """
        if self._source is None:
            self._source = checked_source(self.name, "reliamq" if self.home is None else self.home.settings.source)
        return self._source

    @source.setter
    def source(self, source: str) -> None:
        self._own_source = source
        self._source = source

    # --- encoding --------------------------------------------------------------------------------------------------

    def message(
        self,
        model: M,
        *,
        id: str | None = None,  # the field's name in CloudEvents
        headers: Mapping[str, str] = NO_HEADERS,
        tenant: str | None = None,
        correlation_id: str | None = None,
    ) -> Message:
        """Create a message from a model.

        In a handler, the message inherits the correlation id of the handled message, and names that message as its
        cause. It gets neither id if the topic is external, or if it would then exceed a size limit.

        If a pydantic model was modified after validation, two errors go undetected: a value that violates a field
        constraint (`gt=0`, `Literal`), and `None` nested inside a value, such as a list. Consumers dead-letter such a
        message. Pydantic's `validate_assignment` setting prevents both.

        Args:
            model: An instance of one of the topic's models.
            id: The message id, 1 to 200 printable characters. Generated by default. A `Plain` topic whose ids are in
                the body uses the id from the body.
            headers: Custom headers. Names and values must be strings.
            tenant: The tenant that the message belongs to. Its name is prefixed to the id and the key.
            correlation_id: An id by which `Reliamq.history` finds the message and all that it causes, such as an order
                number: 1 to 200 printable characters. In a handler, the default is that of the handled message.

        Raises:
            TooLarge: The message exceeds `max_message_bytes`, or its body the claim check's `max_body_bytes`.
            InvalidMessage: The model, its key, an id, the tenant or a header is invalid.
            ConfigurationError: The serializer needs a schema id that is not registered, or has not been looked up.
        """
        return encode(self, self._source or self.source, model, id, headers, tenant, correlation_id)

    @property
    def room(self) -> int:
        """The maximum size of a new message. With tenants, it excludes the space for the name that the relay adds."""
        return self.max_message_bytes - self.namespaces.reserved_bytes

    # --- decoding --------------------------------------------------------------------------------------------------

    def knows(self, message_type: str) -> bool:
        """Return whether the topic has a model for messages of this type."""
        return message_type in self.reader.by_type

    def decode(self, message: Message) -> M:
        """Return the model in a message, after decrypting it and applying its upcasts.

        Raises:
            Undecodable: The type is unknown, or the body is invalid (C11).
        """
        if not message.type or message.content_type != JSON or message.type in self.reader.upcasts:
            message = self.codec.to_readable(message)
        return self.reader.read(message)  # type: ignore[no-any-return]  # every model of the topic is an M

    def upcast[U: Upcast](self, type: str | builtins.type[M]) -> Callable[[U], U]:
        """Register the decorated function to migrate messages of a type before they are validated.

        The function receives the JSON body of every message of that type, old or new, as a dict. It returns the dict
        for the model, or a new type and a dict: `return OrderPaid, body`. If it raises, the message is dead-lettered.
        The decorator returns the function unchanged. With Avro, the dict is the record in its writer's schema.

        Args:
            type: The message type, as a name or a model. The name may be one that no model has any longer.

        Raises:
            ConfigurationError: The type already has an upcast, or the topic's serializer does not support upcasts.
        """
        name = type_name(type) if inspect.isclass(type) else type
        check_type(f"topic '{self.name}': the type of an upcast", name)

        def register(function: U) -> U:
            self.codec.add_upcast(str(name), function)
            return function

        return register

    def parse(self, body: bytes, message_type: str | None = None) -> M:
        """Read a model from JSON that is not a message, such as a line of a file.

        Args:
            body: The JSON text.
            message_type: The model's message type. Optional if the topic has only one model.

        Raises:
            ValueError: A field is invalid, or the topic does not have this type.
        """
        return self.reader.parse(body, message_type)  # type: ignore[no-any-return]  # every model of the topic is an M

    # --- declaring and publishing ----------------------------------------------------------------------------------

    def spec(self, *, durability: Durability, groups: Sequence[GroupSpec] = ()) -> TopicSpec:
        """Return the specification from which the broker declares the topic.

        Args:
            durability: Used if the topic does not set its own.
            groups: Consumer groups in addition to the topic's own.
        """
        specs = {group.name: group for group in (*groups, *self.groups)}
        return TopicSpec(
            name=self.name,
            groups=tuple(specs[name] for name in sorted(specs)),
            durability=durability if self.durability is None else self.durability,
            retention=self.retention,
            max_message_bytes=self.max_message_bytes,
            keyed=self.key is not None,
            partitions=self.partitions,
        )

    def bind(self, publish: PublishCall, home: TopicBinding | None = None) -> None:
        """Attach the topic to an application.

        Args:
            publish: The function that publishes the topic's messages.
            home: The application's settings and clock.

        Raises:
            ConfigurationError: The topic is bound to another application.
        """
        if self._publish is not None and self._publish != publish:
            raise ConfigurationError(
                f"topic '{self.name}' belongs to another application already; share the models between applications, "
                "and create a topic with the same name in each"
            )

        self._publish = publish
        self.home = home
        self._source = self._own_source
        self.namespaces = SINGLE_NAMESPACE if home is None else home.namespaces
        self.codec.bind(home)

    async def publish(
        self,
        model: M,
        *,
        id: str | None = None,  # the field's name in CloudEvents
        headers: Mapping[str, str] = NO_HEADERS,
        deadline: timedelta = DEFAULT_DEADLINE,
        tenant: str | None = None,
        delay: timedelta | None = None,
        correlation_id: str | None = None,
    ) -> Confirmation:
        """Publish a message, and return once the broker has stored it with the topic's durability (P1).

        If the call is cancelled, the message may still be stored.

        Args:
            model: An instance of one of the topic's models.
            id: The message id. Generated by default. After `Unconfirmed`, retry with the error's `message_id` (P4).
                Custom ids must be unique within the topic, because a broker that deduplicates stores only the first
                message with an id.
            headers: Custom headers. Names and values must be strings.
            deadline: How long to wait for the confirmation.
            tenant: The tenant that the message belongs to. Its name is prefixed to the id and the key.
            delay: How long to withhold the message from handlers, up to 7 days, measured by the clocks of the publisher
                and the worker. Later messages with the same key do not wait for it.
            correlation_id: An id by which `Reliamq.history` finds the message and all that it causes, such as an order
                number: 1 to 200 printable characters. In a handler, the default is that of the handled message.

        Raises:
            Rejected: The message was certainly not stored.
            Unconfirmed: The message may have been stored.
            NotSupported: `delay` was given for an external topic.
            ConfigurationError: The application is not open.
        """
        if self._publish is None:
            raise ConfigurationError(
                f"topic '{self.name}' is not bound to an application; use app.topic or app.include"
            )

        if id is None:
            warn_if_transactional(DIRECT_PUBLISH)
        if headers is not NO_HEADERS and tenant is None and isinstance(headers, Mapping):
            tenant = self.namespaces.name_in(headers)
        if delay is not None and isinstance(headers, Mapping):
            headers = {**headers, **self._due_header(delay)}
        if correlation_id is not None:  # not an argument of `message`, because a subclass may override that
            headers = with_correlation_id(self.name, id, headers, correlation_id)
        return await self._publish(self.message(model, id=id, headers=headers, tenant=tenant), deadline=deadline)

    def _due_header(self, delay: timedelta) -> Mapping[str, str]:
        if self.foreign is not None:
            raise NotSupported(
                f"topic '{self.name}' is external, and its other consumers would ignore the delay; "
                "use outbox.add(…, delay=…)"
            )
        return due_header(self.name, delay, time.time() if self.home is None else self.home.clock.now())
