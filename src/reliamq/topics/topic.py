"""A topic makes messages from models, publishes them through its application, and reads models from messages."""

from __future__ import annotations

import builtins
import inspect
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Generic, Protocol, TypeVar, Unpack, get_args, overload
from uuid import UUID

import uuid_utils
from pydantic import BaseModel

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
)
from reliamq.spi.arguments import check_name, check_time, check_whole_number, need, shown
from reliamq.spi.messages import JSON, MAX_ID_CHARACTERS, NO_HEADERS, is_structured
from reliamq.topics.binding import TopicBinding
from reliamq.topics.codecs import SerializerFactory, Transform, with_payload
from reliamq.topics.delay import due_header
from reliamq.topics.external import CloudEvents, Plain, key_of
from reliamq.topics.json import check_type, type_name
from reliamq.topics.reading import Reader
from reliamq.topics.tenant import TENANT_BYTES, TENANT_HEADER, of_tenant
from reliamq.topics.typed import A, B, C, D, E, Key, Unknown as Unknown, WithSource
from reliamq.topics.versions import Upcast

__all__ = ["DEFAULT_DEADLINE", "DEFAULT_MAX_MESSAGE_BYTES", "DEFAULT_RETENTION", "Topic", "new_message_id"]

M = TypeVar("M", bound=BaseModel)
U = TypeVar("U", bound=Upcast)
DEFAULT_DEADLINE = timedelta(seconds=30)
DEFAULT_MAX_MESSAGE_BYTES = 1_048_576
DEFAULT_RETENTION = timedelta(days=7)
MAX_SOURCE_CHARACTERS = 255  # the width of the outbox column
NO_UPCASTS = "upcasts cannot be combined with a custom serializer or a transform, because they read the stored JSON"


class _UnsetSource(str):
    """Equals the default of the setting `source`, but can be told from an explicit argument."""

    __slots__ = ()


_UNSET_SOURCE = _UnsetSource("reliamq")


def new_message_id() -> str:
    return str(uuid_utils.uuid7())  # sorted by time, which keeps database indexes compact


class PublishCall(Protocol):
    """The type of the function that a topic calls to publish a message.  An application provides the function."""

    def __call__(self, message: Message, *, deadline: timedelta) -> Awaitable[Confirmation]: ...


class Topic(Generic[M]):
    """A named stream of messages.

    models: the pydantic models of its messages.  Messages of one key are handled in order, whatever their models are.
    key: a function that returns the key of a model: text, bytes, an integer or a UUID; None: order does not matter.
    groups: subscribers that must exist before anybody publishes.  Groups that have handlers need not be named here.
    durability: what a confirmed message survives, as a `Durability` or its name; None: the application decides.
    retention: how long a message is kept for new groups after all groups have finished it.
    max_message_bytes: larger messages are rejected before they are sent (P6).
    source: a URI reference that names the publisher (CloudEvents `source`); by default the application's setting.
    external: says that another program made the topic, and how its messages look: `CloudEvents()` or `Plain(…)`.
        reliamq then changes nothing on it, and `retention` has no meaning (C13).
    unknown: what becomes of a message whose type is none of the topic's (C14).  `"wait"`: it waits, with the later
        messages of its key, for a version that knows the type, and is a dead letter after `worker.unknown_patience`.
        `"give way"`: the same, but its key goes on.  `"pass"`: it is passed over for good.
    broker: the name of the topic's broker in the setting `brokers`; None: the one in the setting `broker`.
    sensitive: whether the dashboard and the commands hide the bodies of its messages until an operator asks for one,
        and whether logs and dead letters omit the text of its handlers' errors.
    Raises ConfigurationError that names the wrong parameter.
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
        foreign: CloudEvents | Plain | None = None,
    ) -> None:
        check_name("topic name", name)
        if broker is not None:
            check_name(f"topic '{name}': broker", broker)
        self.name, self.broker = name, broker
        self.models: tuple[type[M], ...] = models
        self._own_source = None if source is None or source is _UNSET_SOURCE else self._checked_source(source)
        self._source = self._own_source
        self.key = self._checked_key(key)
        self.groups = self._checked_groups(groups)
        self.durability = None if durability is None else Durability.named(f"topic '{name}': durability", durability)
        self.retention, self.max_message_bytes = retention, max_message_bytes
        self._check_limits()
        need(unknown in get_args(Unknown), f"topic '{name}': unknown", f"one of {get_args(Unknown)}", unknown)
        need(isinstance(sensitive, bool), f"topic '{name}': sensitive", "True or False", sensitive)
        if foreign is not None and external is not None:
            raise ConfigurationError(f"topic '{name}': foreign= is an alias of external=; pass only external=")
        external = foreign if external is None else external
        self.foreign, self.unknown, self.sensitive = external, unknown, sensitive
        self.reader = Reader(name, models, external, key)
        self._by_model, self._by_name = self.reader.by_model, self.reader.by_type
        self._plain = external if isinstance(external, Plain) else None
        self._transforms: tuple[Transform, ...] = ()
        self._has_codec = False
        self._publish: PublishCall | None = None
        self.home: TopicBinding | None = None
        self.has_tenants = False

    def __repr__(self) -> str:
        return f"<Topic '{self.name}' of {', '.join(self._by_name)}>"

    # --- as it was declared ----------------------------------------------------------------------------------------

    def _checked_key(self, key: Any) -> Key[M] | None:
        fine = key is None or (callable(key) and not inspect.iscoroutinefunction(key))
        need(fine, f"topic '{self.name}': key", "a plain function of the model, such as lambda one: one.account", key)
        return key  # type: ignore[no-any-return]  # nobody knows the signature before the first call

    def _checked_groups(self, groups: Any) -> tuple[GroupSpec, ...]:
        what = f"topic '{self.name}': groups"
        listed = isinstance(groups, Sequence | set | frozenset) and not isinstance(groups, str | bytes)
        need(listed, what, f"a list of names, such as [{groups!r}]" if isinstance(groups, str) else "a list", groups)
        found = tuple(group if isinstance(group, GroupSpec) else self._group(group) for group in groups)
        need(len({group.name for group in found}) == len(found), what, "named once each", groups)
        return found

    def _group(self, name: Any) -> GroupSpec:
        check_name(f"topic '{self.name}': group name", name)
        return GroupSpec(name)

    def _check_limits(self) -> None:
        check_time(f"topic '{self.name}': retention", self.retention, may_be_zero=True)
        check_whole_number(f"topic '{self.name}': max_message_bytes", self.max_message_bytes, least=1)

    def _checked_source(self, source: Any) -> str:
        fine = isinstance(source, str) and source.isprintable() and 0 < len(source) <= MAX_SOURCE_CHARACTERS
        need(fine, f"topic '{self.name}': source", f"1 to {MAX_SOURCE_CHARACTERS} printable characters", source)
        return str(source)

    @property
    def source(self) -> str:
        """Who publishes the topic's messages.  Raises ConfigurationError if the application's setting is wrong."""
        if self._source is None:
            self._source = self._checked_source("reliamq" if self.home is None else self.home.settings.source)
        return self._source

    @source.setter
    def source(self, source: str) -> None:
        self._own_source = self._source = source

    # --- wire format (see reliamq.topics.codecs) -------------------------------------------------------------------

    def _set_serializer(self, factory: SerializerFactory) -> None:
        """Replace JSON with another format for all models of the topic.

        Raises:
            ConfigurationError: The topic is external or has upcasts, or the content type is invalid.
        """
        self._check_codec_allowed()

        serializers = {model: factory(model) for model in self._by_model}
        what = f"topic '{self.name}': the serializer's content_type"
        for serializer in serializers.values():
            check_type(what, serializer.content_type)
            is_envelope = is_structured(serializer.content_type)
            need(not is_envelope, what, "the media type of the data, not of a CloudEvent", serializer.content_type)

        for model, serializer in serializers.items():
            self._by_model[model].serializer = serializer
        self._has_codec = True

    def _add_transform(self, transform: Transform) -> None:
        """Apply a transform to every message, after the transforms that were added earlier.

        Raises:
            ConfigurationError: The topic is external or has upcasts.
        """
        self._check_codec_allowed()
        self._transforms += (transform,)
        self._has_codec = True

    def _check_codec_allowed(self) -> None:
        if self.foreign is not None:
            raise ConfigurationError(
                f"topic '{self.name}' is external, so it cannot have a custom serializer or a transform: "
                "another application defines its format"
            )
        if self.reader.upcasts:
            raise ConfigurationError(f"topic '{self.name}': {NO_UPCASTS}")

    def _wrap(self, message: Message) -> Message:
        for transform in self._transforms:
            try:
                message = with_payload(message, transform.wrap(message))
            except ValueError as error:
                raise InvalidMessage(self.name, message.id, f"{type(transform).__name__} failed: {error}") from error
        return message

    async def _unwrap(self, message: Message) -> Message:
        for transform in reversed(self._transforms):
            message = with_payload(message, await transform.unwrap(message))
        return message

    # --- model to message ------------------------------------------------------------------------------------------

    def message(
        self,
        model: M,
        *,
        id: str | None = None,  # the field's name in CloudEvents
        headers: Mapping[str, str] = NO_HEADERS,
        tenant: str | None = None,
    ) -> Message:
        """Make a message from a model.

        id: 1 to 200 printable characters; None: a new id is made.  A plain topic whose ids are in the body takes that.
        tenant: the name of the tenant to which the message belongs.  It is put before the id and the key.
        Raises TooLarge, and InvalidMessage if the model, its key, the id, the tenant or a header cannot be sent.
        If a program changed the model after its validation, two mistakes are not noticed: a value that breaks a rule of
        its field (`gt=0`, `Literal`), and None inside a field's value, such as a list.  Such a message becomes a
        dead letter.  Pydantic's setting `validate_assignment` prevents both mistakes.
        """
        message_id = new_message_id() if id is None else self._checked_id(id)
        kind = self._by_model.get(type(model))
        if kind is None:
            raise InvalidMessage(self.name, message_id, f"{type(model).__name__} is not one of {list(self._by_name)}")
        serializer = kind.serializer
        try:
            body = serializer.serialize(model)
        except ValueError as error:  # also the errors of pydantic
            raise InvalidMessage(self.name, message_id, f"it is no valid {kind.name}: {error}") from error
        key = self._key_of(model, message_id)
        headers = self._text_headers(headers, message_id) if headers else NO_HEADERS
        # Arguments by name would double the time, and every message passes here.
        source = self._source or self.source
        content_type = serializer.content_type
        message = Message(
            self.name, body, message_id, kind.name, source, datetime.now(UTC), key, content_type, None, None, headers
        )
        if self._plain is not None:
            message = self._as_plain(self._plain, message)
        if self._transforms:
            message = self._wrap(message)
        if tenant is not None:
            message = self._of_tenant(tenant, message)
        if message.size > (limit := self.room if self.has_tenants and tenant is None else self.max_message_bytes):
            what = f"{message.size} bytes are over the topic's limit of {limit}; send less, or raise max_message_bytes"
            raise TooLarge(self.name, message_id, what)
        return message

    @property
    def room(self) -> int:
        """The largest size of a new message.  With tenants it leaves room for the name that a relay adds."""
        return self.max_message_bytes - TENANT_BYTES if self.has_tenants else self.max_message_bytes

    def _as_plain(self, plain: Plain, message: Message) -> Message:
        try:
            return plain.prepare(message)
        except ValueError as error:
            raise InvalidMessage(self.name, message.id, str(error)) from error

    def _of_tenant(self, tenant: str, message: Message) -> Message:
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

    def _key_of(self, model: M, message_id: str) -> bytes | None:
        if self.key is None:
            return None
        try:
            key: Any = self.key(model)
            if isinstance(key, str):
                return key.encode()
            if key is None or isinstance(key, bytes):
                return key
            if isinstance(key, int | UUID) and not isinstance(key, bool):
                return key_of(key)
        except UnicodeEncodeError as error:
            raise InvalidMessage(self.name, message_id, f"key is no text that UTF-8 can hold: {error}") from error
        except Exception as error:  # the user's function
            fault = f"the topic's key function failed: {type(error).__name__}: {error}"
            raise InvalidMessage(self.name, message_id, fault) from error
        raise InvalidMessage(self.name, message_id, f"key must be text, bytes, an integer or a UUID, not {shown(key)}")

    def _text_headers(self, headers: Any, message_id: str) -> Mapping[str, str]:
        if not isinstance(headers, Mapping):
            raise InvalidMessage(self.name, message_id, f"headers must be a mapping, not {shown(headers)}")
        for name, value in headers.items():
            for one in (name, value):
                if not isinstance(one, str) or not _is_unicode(one):
                    raise InvalidMessage(self.name, message_id, f"header {name!r} must be text, not {shown(one)}")
        return dict(headers)

    # --- message to model ------------------------------------------------------------------------------------------

    def knows(self, message_type: str) -> bool:
        """Return whether the topic has a model for messages of this type."""
        return message_type in self._by_name

    def decode(self, message: Message) -> M:
        """Return the model in a message, after its upcasts.  Raises Undecodable for a wrong type or body (C11)."""
        if not message.type or message.content_type != JSON or message.type in self.reader.upcasts:
            message = self.reader.update(self.reader.identify(message))
        return self.reader.read(message)  # type: ignore[no-any-return]  # each of its models is an M

    def _decoder_for(self, model: type[BaseModel]) -> Callable[[Message], Any]:
        """Return the function that reads `model` from an identified message whose upcasts have been applied."""
        message_type = self._by_model[model]
        if self._by_name[message_type.name] is message_type and message_type.name not in self.reader.upcasts:
            return self.decode  # a subclass may override it
        return partial(self.reader.read, model=model)

    def upcast(self, type: str | builtins.type[M]) -> Callable[[U], U]:
        """Register the decorated function, unchanged, to bring messages of a type up to date before a model reads them.

        type: its name, which no model needs to have any more, or its model.
        The function gets the JSON of every such message, old or new, as a dict.  It returns the dict for the model, or
        another type and a dict: `return OrderPaid, body`.  If it raises, the message becomes a dead letter.
        Raises ConfigurationError if the type has an upcast already.
        """
        name = type_name(type) if inspect.isclass(type) else type
        check_type(f"topic '{self.name}': the type of an upcast", name)

        def register(function: U) -> U:
            if self._has_codec:
                raise ConfigurationError(f"topic '{self.name}': {NO_UPCASTS}")
            self.reader.upcasts.add(self.name, str(name), function)
            return function

        return register

    def parse(self, body: bytes, message_type: str | None = None) -> M:
        """Read a model from JSON that is not a message, such as a line of a file.

        message_type: the type that messages of the model have.  It may be None if the topic has only one model.
        Raises ValueError that names the wrong field, or the topic's types if `message_type` is none of them.
        """
        if message_type is None and len(self._by_name) > 1:
            raise ValueError(f"topic '{self.name}' has several types, name one of {list(self._by_name)}")
        kind = self._by_name.get(message_type or next(iter(self._by_name)))
        if kind is None:
            raise ValueError(f"type '{message_type}' is none of {list(self._by_name)}")
        return kind.json.deserialize(body)  # type: ignore[return-value]  # as above

    # --- as the application sees it --------------------------------------------------------------------------------

    def spec(self, *, durability: Durability, groups: Sequence[GroupSpec] = ()) -> TopicSpec:
        """Return the topic as the broker must have it.

        durability: used if the topic has no durability of its own.  groups: added to the groups of the topic.
        """
        wanted = {group.name: group for group in (*groups, *self.groups)}
        return TopicSpec(
            name=self.name,
            groups=tuple(wanted[name] for name in sorted(wanted)),
            durability=durability if self.durability is None else self.durability,
            retention=self.retention,
            max_message_bytes=self.max_message_bytes,
            keyed=self.key is not None,
        )

    def bind(self, publish: PublishCall, home: TopicBinding | None = None) -> None:
        """Set the function that publishes for the topic.  Raises ConfigurationError if another application did so."""
        if self._publish is not None and self._publish != publish:
            raise ConfigurationError(f"topic '{self.name}' belongs to another application already")
        self._publish, self.home, self._source = publish, home, self._own_source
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
    ) -> Confirmation:
        """Publish a message.  Return when it is stored to the durability of the topic (P1).

        id: None makes a new id.  After Unconfirmed, publish again with the error's `message_id` (P4).  Your own ids
            must be unique in the topic, because a broker that deduplicates stores only the first message with an id.
        deadline: how long to wait for the confirmation.
        tenant: the name of the tenant to which the message belongs.  It is put before the id and the key.
        delay: for how long, up to 7 days, no handler gets the message, by the clocks of publisher and worker.  Later
            messages of its key do not wait for it.  A foreign topic raises NotSupported.
        Raises Rejected (certainly not stored), Unconfirmed (perhaps stored), or ConfigurationError if the application
        is not open.  Cancelled: the message may be stored.
        """
        if self._publish is None:
            raise ConfigurationError(
                f"topic '{self.name}' is not bound to an application; use app.topic or app.include"
            )
        if self.has_tenants and tenant is None and isinstance(headers, Mapping):
            tenant = headers.get(TENANT_HEADER)  # a handler may pass on the headers of its own message
        if delay is not None and isinstance(headers, Mapping):
            headers = {**headers, **self._due_header(delay)}
        return await self._publish(self.message(model, id=id, headers=headers, tenant=tenant), deadline=deadline)

    def _due_header(self, delay: timedelta) -> Mapping[str, str]:
        if self.foreign is not None:
            raise NotSupported(
                f"topic '{self.name}' is foreign, and other programs would not wait; use outbox.add(…, delay=…)"
            )
        return due_header(self.name, delay, time.time() if self.home is None else self.home.clock.now())


def _is_unicode(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
