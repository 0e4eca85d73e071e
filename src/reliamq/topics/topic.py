"""The `Topic` class, which converts between models and messages and publishes through its application."""

from __future__ import annotations

import builtins
import inspect
import re
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import Any, Generic, NoReturn, Protocol, TypeVar, Unpack, get_args, overload
from uuid import UUID

import uuid_utils

from reliamq.runtime.unprotected import DIRECT_PUBLISH, warn_if_transactional
from reliamq.settings.tenant import check_tenant_name
from reliamq.spi import (
    ConfigurationError,
    Confirmation,
    Durability,
    GroupSpec,
    InvalidMessage,
    Message,
    NotSupported,
    TooLarge,
    TopicSpec,
    Undecodable,
)
from reliamq.spi.arguments import check_name, check_time, check_whole_number, need, shown
from reliamq.spi.messages import JSON, MAX_ID_CHARACTERS, NO_HEADERS, is_structured
from reliamq.telemetry.errors import mark_safe
from reliamq.topics.binding import TopicBinding, configured_limits
from reliamq.topics.codecs import (
    CLAIM_CHECK_TYPE,
    ClaimCheckOption,
    Decrypting,
    EncryptionOption,
    Offloading,
    Preparing,
    Serializer,
    SerializerFactory,
    SerializerOption,
    Transform,
    with_payload,
)
from reliamq.topics.correlation import current_cause, inherit_ids, with_correlation_id
from reliamq.topics.custom import CustomSerializer
from reliamq.topics.delay import due_header
from reliamq.topics.external import CloudEvents, Plain, encode_key
from reliamq.topics.formats import Format
from reliamq.topics.json import check_type, type_name
from reliamq.topics.reading import Reader
from reliamq.topics.resources import Resource, Resources
from reliamq.topics.tenant import TENANT_BYTES, TENANT_HEADER, of_tenant
from reliamq.topics.typed import A, B, C, D, E, Key, Unknown as Unknown, WithSource
from reliamq.topics.versions import Upcast

__all__ = ["DEFAULT_DEADLINE", "DEFAULT_MAX_MESSAGE_BYTES", "DEFAULT_RETENTION", "Topic", "new_message_id"]

M = TypeVar("M")
U = TypeVar("U", bound=Upcast)
DEFAULT_DEADLINE = timedelta(seconds=30)
DEFAULT_MAX_MESSAGE_BYTES = 1_048_576
DEFAULT_RETENTION = timedelta(days=7)
MAX_SOURCE_CHARACTERS = 255  # the width of the outbox column
SMALL_MESSAGE_BYTES = 2048
"""No broker's own limits reject a message of this size."""
RESERVED_HEADER = {"reliamq-reserved": " " * 1024}
"""Stands for what is added to a message later: a trace context, a sequence number and a tenant's name."""
NO_UPCASTS = "topic '{}': upcasts cannot be combined with {}, because they need the body as a dict"


class _UnsetSource(str):
    """Equal to the default of the `source` setting, but distinguishable from an explicit argument."""

    __slots__ = ()


_UNSET_SOURCE = _UnsetSource("reliamq")


def new_message_id() -> str:
    return str(uuid_utils.uuid7())  # time-ordered, which keeps database indexes compact


class PublishCall(Protocol):
    """The function that an application gives a topic for publishing messages."""

    def __call__(self, message: Message, *, deadline: timedelta) -> Awaitable[Confirmation]: ...


class Topic(Generic[M]):
    """A named stream of messages.

    Args:
        name: The name of the topic on the broker.
        *models: The classes of its messages: pydantic models, unless `serializer` takes others. Messages with the same
            key are handled in order, even if their models differ.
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
    # fmt: off
    @overload
    def __init__(self: Topic[A | B], name: str, a: type[A], b: type[B], /, *,
                 key: Key[A | B] | None = None, **rest: Unpack[WithSource]) -> None: ...
    @overload
    def __init__(self: Topic[A | B | C], name: str, a: type[A], b: type[B], c: type[C], /, *,
                 key: Key[A | B | C] | None = None, **rest: Unpack[WithSource]) -> None: ...
    @overload
    def __init__(self: Topic[A | B | C | D], name: str, a: type[A], b: type[B], c: type[C], d: type[D], /, *,
                 key: Key[A | B | C | D] | None = None, **rest: Unpack[WithSource]) -> None: ...
    @overload
    def __init__(self: Topic[A | B | C | D | E], name: str, a: type[A], b: type[B], c: type[C], d: type[D], e: type[E],
                 /, *, key: Key[A | B | C | D | E] | None = None, **rest: Unpack[WithSource]) -> None: ...
    @overload
    def __init__(self, name: str, *models: type[M],
                 key: Key[M] | None = None, **rest: Unpack[WithSource]) -> None: ...
    # fmt: on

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
        self.models: tuple[type[M], ...] = models
        self._own_source = None if source is None or source is _UNSET_SOURCE else self._checked_source(source)
        self._source = self._own_source
        self.key = self._checked_key(key)
        self.groups = self._checked_groups(groups)
        self.durability = None if durability is None else Durability.named(f"topic '{name}': durability", durability)
        self.retention = retention
        self.max_message_bytes = max_message_bytes
        self.unknown = unknown
        self.sensitive = sensitive

        self._check_limits()
        need(unknown in get_args(Unknown), f"topic '{name}': unknown", f"one of {get_args(Unknown)}", unknown)
        need(isinstance(sensitive, bool), f"topic '{name}': sensitive", "True or False", sensitive)
        if foreign is not None and external is not None:
            raise ConfigurationError(f"topic '{name}': foreign= is an alias of external=; pass only external=")

        self.foreign = foreign if external is None else external
        self.reader = Reader(
            name, models, self.foreign, key, has_serializer=serializer is not None, skips_unknown=unknown == "pass"
        )
        self._by_model = self.reader.by_model
        self._by_name = self.reader.by_type
        self._plain = self.foreign if isinstance(self.foreign, Plain) else None
        self._transforms: tuple[Transform, ...] = ()
        self._preparing: dict[str, Preparing] = {}  # by message type
        self._offloading: Offloading | None = None
        self._decrypting: Decrypting | None = None
        self._resources = Resources()

        self._publish: PublishCall | None = None
        self.home: TopicBinding | None = None
        self.has_tenants = False

        self._attach_options(serializer, encryption, claim_check)

    def __repr__(self) -> str:
        return f"<Topic '{self.name}' of {', '.join(self._by_name)}>"

    # --- argument validation ---------------------------------------------------------------------------------------

    def _checked_key(self, key: Any) -> Key[M] | None:
        is_valid = key is None or (callable(key) and not inspect.iscoroutinefunction(key))
        expected = "a plain function of the model, such as lambda order: order.account"
        need(is_valid, f"topic '{self.name}': key", expected, key)
        return key  # type: ignore[no-any-return]  # the signature is unknown until the first call

    def _checked_groups(self, groups: Any) -> tuple[GroupSpec, ...]:
        what = f"topic '{self.name}': groups"
        is_list = isinstance(groups, Sequence | set | frozenset) and not isinstance(groups, str | bytes)
        need(is_list, what, f"a list of names, such as [{groups!r}]" if isinstance(groups, str) else "a list", groups)

        specs = tuple(group if isinstance(group, GroupSpec) else self._checked_group(group) for group in groups)
        need(len({spec.name for spec in specs}) == len(specs), what, "a list without duplicates", groups)
        return specs

    def _checked_group(self, name: Any) -> GroupSpec:
        check_name(f"topic '{self.name}': group name", name)
        return GroupSpec(name)

    def _check_limits(self) -> None:
        check_time(f"topic '{self.name}': retention", self.retention, may_be_zero=True)
        check_whole_number(f"topic '{self.name}': max_message_bytes", self.max_message_bytes, least=1)

    def _checked_source(self, source: Any) -> str:
        is_valid = isinstance(source, str) and source.isprintable() and 0 < len(source) <= MAX_SOURCE_CHARACTERS
        need(is_valid, f"topic '{self.name}': source", f"1 to {MAX_SOURCE_CHARACTERS} printable characters", source)
        return str(source)

    @property
    def source(self) -> str:
        """The CloudEvents `source` of the topic's messages.

        Raises:
            ConfigurationError: The application's `source` setting is invalid.
        """
        if self._source is None:
            self._source = self._checked_source("reliamq" if self.home is None else self.home.settings.source)
        return self._source

    @source.setter
    def source(self, source: str) -> None:
        self._own_source = source
        self._source = source

    # --- wire format (see reliamq.topics.codecs) -------------------------------------------------------------------

    def _attach_options(self, serializer: object, encryption: object, claim_check: object) -> None:
        if serializer is not None:
            self._attach_serializer(serializer)

        if encryption is not None:
            if not isinstance(encryption, EncryptionOption):
                raise self._wrong_option("encryption", "a reliamq.encryption.Keyring", encryption)
            encryption._attach_encryption(self)

        if claim_check is not None:
            if not isinstance(claim_check, ClaimCheckOption):
                raise self._wrong_option("claim_check", "a reliamq.claim_check.ClaimCheck", claim_check)
            claim_check._attach_claim_check(self)

    def _attach_serializer(self, serializer: object) -> None:
        if isinstance(serializer, type):
            raise self._wrong_option("serializer", f"an instance, such as {serializer.__name__}()", serializer)

        if isinstance(serializer, SerializerOption):
            serializer._attach_serializer(self)
        elif isinstance(serializer, Serializer):
            self._set_serializer(partial(CustomSerializer, serializer))
        else:
            expected = "a serializer from reliamq.serializers, or have content_type, serialize and deserialize"
            raise self._wrong_option("serializer", expected, serializer)

    def _wrong_option(self, name: str, expected: str, value: object) -> ConfigurationError:
        # Only the class is named, because the value may be a key
        return ConfigurationError(f"topic '{self.name}': {name} must be {expected}, not {type(value).__name__}")

    def _set_serializer(self, factory: SerializerFactory, body_format: Format | None = None) -> None:
        """Replace JSON with another format for all models of the topic. Without `body_format`, bodies are opaque.

        Raises:
            ConfigurationError: The format does not support the topic's options, or the content type is invalid.
        """
        serializers = {model: factory(model) for model in self._by_model}
        what = f"topic '{self.name}': the serializer's content_type"
        for serializer in serializers.values():
            check_type(what, serializer.content_type)
            is_envelope = is_structured(serializer.content_type)
            need(not is_envelope, what, "the media type of the data, not of a CloudEvent", serializer.content_type)

        body_format = body_format or Format("a custom serializer", serializers[self.models[0]].content_type)
        if self.reader.upcasts and not body_format.has_upcasts:
            raise ConfigurationError(NO_UPCASTS.format(self.name, body_format.name))

        self.reader.use_format(body_format)
        for model, serializer in serializers.items():
            self._by_model[model].serializer = serializer
        self._preparing = {
            name: declared.serializer
            for name, declared in self._by_name.items()
            if isinstance(declared.serializer, Preparing)
        }

    def _add_transform(self, transform: Transform) -> None:
        """Apply a transform to every message, after the transforms that were added earlier.

        Raises:
            ConfigurationError: The topic is external.
        """
        self._check_not_external("encryption or a claim check")

        self._transforms += (transform,)
        if isinstance(transform, Offloading):
            self._offloading = transform
        if isinstance(transform, Decrypting):
            self._decrypting = transform

    def _add_resource(self, resource: Resource) -> None:
        """Enter a context manager whenever the topic is in use. See `reliamq.topics.resources`."""
        self._resources.add(resource)

    def _opened(self) -> AbstractAsyncContextManager[None]:
        """Keep the topic's resources open during the block. `_unwrap` needs them. Blocks may nest and overlap."""
        if not self._resources or self.home is None:
            return nullcontext()
        return self._resources.opened(self.home)

    def _check_not_external(self, feature: str) -> None:
        if self.foreign is not None:
            raise ConfigurationError(
                f"topic '{self.name}' is external, so it cannot have {feature}: another application defines its format"
            )

    def _wrap(self, message: Message) -> Message:
        for transform in self._transforms:
            try:
                message = with_payload(message, transform.wrap(message))
            except ValueError as error:
                raise InvalidMessage(self.name, message.id, f"{type(transform).__name__} failed: {error}") from error
        return message

    @property
    def _needs_unwrap(self) -> bool:
        """Whether a stored message must go through `_unwrap` before it is decoded."""
        return bool(self._transforms or self._preparing)

    def _as_sent(self, message: Message) -> Message:
        """Return a message as large as the one that the broker gets, which has a reference in place of a large body."""
        return message if self._offloading is None else self._offloading.preview(message)

    def _offloaded_bytes(self, message: Message) -> int:
        """Return how many bytes of a message's size do not count toward `max_message_bytes`."""
        return 0 if self._offloading is None else message.size - self._offloading.preview(message).size

    def _download_size(self, message: Message) -> int:
        """Return how many bytes `_unwrap` downloads for a message."""
        return 0 if self._offloading is None else self._offloading.download_size(message)

    async def _unwrap(self, message: Message) -> Message:
        """Return an identified message with its original body, ready for the upcasts and the serializer.

        Raises:
            Undecodable: The message is invalid.
            EffectBusy: An object store, a schema registry or the keys are unavailable.
        """
        try:
            for transform in reversed(self._transforms):
                message = with_payload(message, await transform.unwrap(message))
        except Undecodable as error:
            mark_safe(error)
            raise

        if self._preparing:
            serializer = self._preparing.get(message.type) or next(iter(self._preparing.values()))
            await serializer.prepare(message)
        return message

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

        If the model was modified after validation, two errors go undetected: a value that violates a field constraint
        (`gt=0`, `Literal`), and `None` nested inside a value, such as a list. Consumers dead-letter such a message.
        Pydantic's `validate_assignment` setting prevents both.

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
        message_id = new_message_id() if id is None else self._checked_id(id)
        declared = self._by_model.get(type(model))
        if declared is None:
            raise InvalidMessage(self.name, message_id, f"{type(model).__name__} is not one of {list(self._by_name)}")

        serializer = declared.serializer
        try:
            body = serializer.serialize(model)
        except ValueError as error:  # includes pydantic's errors
            self._reject_model(model, message_id, f"it is not a valid {declared.name}", error)

        key = self._extract_key(model, message_id)
        headers = self._checked_headers(headers, message_id) if headers else NO_HEADERS
        if correlation_id is not None:
            headers = with_correlation_id(self.name, message_id, headers, correlation_id)

        inherited = None
        cause = current_cause.get()
        if cause is not None and (handled := cause.message) is not None and self.foreign is None:
            headers, inherited = inherit_ids(handled, headers)

        source = self._source or self.source
        now = datetime.now(UTC)
        # Positional arguments, because keywords would double the cost of this call on the hot path.
        message = Message(
            self.name, body, message_id, declared.name, source, now, key, serializer.content_type, None, None, headers
        )

        if self._plain is not None:
            message = self._as_plain(self._plain, message)
        if self._transforms:
            message = self._wrap(message)
        if tenant is not None:
            message = self._with_tenant(tenant, message)

        limit = self.room if self.has_tenants and tenant is None else self.max_message_bytes
        size = message.size if self._offloading is None else self._as_sent(message).size
        if size > limit:
            what = f"{size} bytes are over the topic's limit of {limit}; send less, or raise max_message_bytes"
            raise TooLarge(self.name, message_id, what)

        if inherited:
            limit += message.size - size
            for name, value in inherited.items():
                self._add_header_if_room(message, name, value, limit)
        return message

    def _reject_model(self, model: M, message_id: str, reason: str, error: Exception) -> NoReturn:
        """Raise InvalidMessage. On an encrypted topic it has only field names from `error`, which may quote values."""
        if self._decrypting is None:
            raise InvalidMessage(self.name, message_id, f"{reason}: {error}") from error

        text = str(error)
        fields = [name for name in getattr(type(model), "model_fields", ()) if re.search(f"'{name}['.]", text)]
        where = f", at field '{fields[0]}'" if fields else ""
        omitted = "the details are omitted because the topic is encrypted"
        raise InvalidMessage(self.name, message_id, f"{reason}{where}; {omitted}") from None

    def _add_header_if_room(self, message: Message, name: str, value: str, limit: int) -> None:
        """Add an optional header to a new message, unless `limit` or the broker might then reject the message."""
        headers = {**message.headers, name: value} if message.headers else {name: value}
        size = message.size + len(name) + len(value)
        if size > limit or (size > SMALL_MESSAGE_BYTES and not self._broker_has_room(message, headers)):
            return

        # In place, because a copy takes three times as long. No other code has a reference to the message yet
        message.headers = headers  # type: ignore[misc]
        message.size = size  # type: ignore[misc]

    def _broker_has_room(self, message: Message, headers: Mapping[str, str]) -> bool:
        limits = configured_limits(self.broker) if self.home is None else self.home.limits
        if limits is None:
            return True

        largest = replace(self._as_sent(message), headers={**headers, **RESERVED_HEADER})
        return limits.check_limits(largest, max_message_bytes=self.max_message_bytes, foreign=None) is None

    @property
    def room(self) -> int:
        """The maximum size of a new message. With tenants, it excludes the space for the name that the relay adds."""
        return self.max_message_bytes - TENANT_BYTES if self.has_tenants else self.max_message_bytes

    def _as_plain(self, plain: Plain, message: Message) -> Message:
        try:
            return plain.prepare(message, self.reader.format, self.reader)
        except ValueError as error:
            raise InvalidMessage(self.name, message.id, str(error)) from error

    def _with_tenant(self, tenant: str, message: Message) -> Message:
        try:
            check_tenant_name(tenant)
        except ConfigurationError as error:
            raise InvalidMessage(self.name, message.id, str(error)) from error
        return of_tenant(tenant, message)

    def _checked_id(self, id: Any) -> str:
        if isinstance(id, str) and 0 < len(id) <= MAX_ID_CHARACTERS and id.isprintable():
            return id
        wanted = f"its id must be 1 to {MAX_ID_CHARACTERS} printable characters"
        raise InvalidMessage(self.name, shown(id), f"{wanted}, not {shown(id)}")

    def _extract_key(self, model: M, message_id: str) -> bytes | None:
        if self.key is None:
            return None

        try:
            key: Any = self.key(model)
            if isinstance(key, str):
                return key.encode()
            if key is None or isinstance(key, bytes):
                return key
            if isinstance(key, int | UUID | Decimal) and not isinstance(key, bool):
                return encode_key(key)
        except UnicodeEncodeError as error:
            raise InvalidMessage(self.name, message_id, f"key cannot be encoded as UTF-8: {error}") from error
        except Exception as error:  # raised by the user's function
            self._reject_model(model, message_id, f"the topic's key function failed: {type(error).__name__}", error)
        raise InvalidMessage(self.name, message_id, f"key must be text, bytes, an integer or a UUID, not {shown(key)}")

    def _checked_headers(self, headers: Any, message_id: str) -> Mapping[str, str]:
        if not isinstance(headers, Mapping):
            raise InvalidMessage(self.name, message_id, f"headers must be a mapping, not {shown(headers)}")

        for name, value in headers.items():
            for text in (name, value):
                if not isinstance(text, str) or not _is_unicode(text):
                    raise InvalidMessage(self.name, message_id, f"header {name!r} must be text, not {shown(text)}")
        return dict(headers)

    # --- decoding --------------------------------------------------------------------------------------------------

    def knows(self, message_type: str) -> bool:
        """Return whether the topic has a model for messages of this type."""
        return message_type in self._by_name

    def decode(self, message: Message) -> M:
        """Return the model in a message, after decrypting it and applying its upcasts.

        Raises:
            Undecodable: The type is unknown, or the body is invalid (C11).
        """
        if not message.type or message.content_type != JSON or message.type in self.reader.upcasts:
            if message.content_type == CLAIM_CHECK_TYPE:
                raise Undecodable("", message.id, "its body is in the object store, and only a worker downloads it")
            if self._decrypting is not None:
                message = self._decrypting.decrypt(message)
            if message.content_type in self.reader.format.misread_content_types:
                problem = f"its body is {message.content_type}, but the topic reads {self.reader.format.name}"
                raise Undecodable("", message.id, f"{problem}; restore the topic's former serializer, then replay it")
            message = self.reader.update(self.reader.identify(message))
        return self.reader.read(message)  # type: ignore[no-any-return]  # every model of the topic is an M

    def _decoder_for(self, model: type[Any]) -> Callable[[Message], Any]:
        """Return the function that reads `model` from an identified message whose upcasts have been applied."""
        message_type = self._by_model[model]
        if self._by_name[message_type.name] is message_type and message_type.name not in self.reader.upcasts:
            return self.decode  # a subclass may override it
        return partial(self.reader.read, model=model)

    def upcast(self, type: str | builtins.type[M]) -> Callable[[U], U]:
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
            if not self.reader.format.has_upcasts:
                raise ConfigurationError(NO_UPCASTS.format(self.name, self.reader.format.name))
            self.reader.upcasts.add(self.name, str(name), function)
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
        if message_type is None and len(self._by_name) > 1:
            raise ValueError(f"topic '{self.name}' has several types, name one of {list(self._by_name)}")

        declared = self._by_name.get(message_type or next(iter(self._by_name)))
        if declared is None:
            raise ValueError(f"type '{message_type}' is not one of {list(self._by_name)}")
        if declared.json is None:
            return self.reader.format.parse_json(body, declared.model)  # type: ignore[no-any-return]
        return declared.json.deserialize(body)  # type: ignore[return-value]  # every model of the topic is an M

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
        self.has_tenants = home is not None and home.has_tenants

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
        if self.has_tenants and tenant is None and isinstance(headers, Mapping):
            tenant = headers.get(TENANT_HEADER)  # a handler may forward the headers of the message that it handles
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


def _is_unicode(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
