"""Identifies, upcasts and deserializes the messages of a topic."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import anyio

from reliamq.runtime.log_throttle import LogThrottle
from reliamq.runtime.outage_log import OutageLog
from reliamq.spi import ConfigurationError, EffectBusy, Foreign, Message, Undecodable
from reliamq.spi.arguments import need, shown
from reliamq.spi.messages import JSON, is_structured, with_source
from reliamq.topics.bodies import as_utf8, parse_structured_event
from reliamq.topics.external import CloudEvents, InBody, Plain, encode_key
from reliamq.topics.formats import JSON_FORMAT, Format
from reliamq.topics.json.default_serializer import DefaultSerializer, create_default_serializer
from reliamq.topics.models.classes import MODEL_KINDS, is_model_class
from reliamq.topics.models.schema_lookup import Position
from reliamq.topics.reading.aliases import find_aliased
from reliamq.topics.reading.guesses import GuessCheck
from reliamq.topics.serializer import ModelSerializer
from reliamq.topics.versions import Upcasts, check_type, type_name

__all__ = ["MessageType", "Reader"]

logger = logging.getLogger("reliamq")
TOMBSTONE_TYPE = "reliamq.tombstone"
TOMBSTONE_ADVICE = '; to skip tombstones, give the topic unknown="pass"'
MAX_LOGGED_TYPES = 1000
SKIPPED = "topic '%s': messages of type %r are skipped, because the topic has unknown=\"pass\""
KEY_FUNCTION_FAILED = "topic '%s': its key function failed, so messages such as %s may be handled out of order: %r"
UNAVAILABLE = "topic '%s': message %s and later ones in its partition wait, because their keys cannot be read: %s"


@dataclass(slots=True)
class MessageType:
    """One model of a topic.

    Attributes:
        name: The `type` attribute of its messages.
        model: The model class.
        json: Converts the model to and from JSON, for command-line input and schemas. If the topic has its own
            serializer, only a pydantic model has one.
        serializer: Converts the model to and from message bodies. It is `json` unless the topic has its own serializer.
        guesses: Checks a sample of the messages. None unless the model has `json` and the bodies have fields.
    """

    name: str
    model: type[Any]
    json: DefaultSerializer | None
    serializer: ModelSerializer
    guesses: GuessCheck | None = None


class Reader:
    """Decodes the messages of one topic in three steps: `identify`, `update` (upcasts) and `read`.

    Args:
        topic: The topic's name.
        models: The topic's model classes.
        external: The message format if the topic is external.
        key: The topic's key function.
        has_serializer: Whether the topic has a serializer, which will replace the format and check the models.
        skips_unknown: Whether messages of unknown types are skipped.

    Attributes:
        by_model: The message type of each model class.
        by_type: The message types by name. If several models share a name, this has the first.
        upcasts: The upcasts by message type.
        format: The format of the bodies.

    Raises:
        ConfigurationError: A model or `external` is invalid.
    """

    def __init__(
        self,
        topic: str,
        models: Sequence[Any],
        external: CloudEvents | Plain | None,
        key: Callable[[Any], object] | None,
        *,
        has_serializer: bool = False,
        skips_unknown: bool = False,
    ) -> None:
        self._topic = topic
        self._external = external
        self._key = key
        self._skips_unknown = skips_unknown
        self._logged_types: set[str] = set()
        self._key_error_throttle = LogThrottle()
        self._outage_log = OutageLog(logger)
        self.upcasts = Upcasts()
        self.format: Format = JSON_FORMAT
        self.by_model: dict[type[Any], MessageType] = {}
        self.by_type: dict[str, MessageType] = {}

        for model in models:
            self._register(model, has_serializer)
        if not models:
            raise ConfigurationError(f"topic '{topic}' needs at least one {MODEL_KINDS}")

        what = f"topic '{topic}': external"
        need(isinstance(external, CloudEvents | Plain | None), what, "CloudEvents() or Plain(…)", external)
        if not has_serializer:
            self.use_format(JSON_FORMAT)

    def use_format(self, body_format: Format) -> None:
        """Set the format of the bodies.

        Raises:
            ConfigurationError: The topic is external, and its messages cannot be identified in this format.
        """
        self.format = body_format
        has_all_fields = self._external is None and not body_format.resolves_fields
        for model, declared in self.by_model.items():
            is_checked = body_format.has_fields and declared.json is not None
            declared.guesses = GuessCheck(self._topic, model, has_all_fields=has_all_fields) if is_checked else None

        plain = self._external
        if not isinstance(plain, Plain):
            return

        what = f"topic '{self._topic}': external"
        if plain.type is None and len(self.by_type) > 1 and not body_format.finds_types:
            raise ConfigurationError(f"{what} must say which of {list(self.by_type)} a message is: Plain(type=…)")

        advice = "use InHeader(…) or a function of the message"
        if _reads_fields(plain) and not body_format.has_fields:
            raise ConfigurationError(f"{what} has InBody, which cannot read the bodies of {body_format.name}; {advice}")
        if isinstance(plain.type, InBody) and len(self.by_type) > 1 and body_format.fields_need_type:
            raise ConfigurationError(f"{what}: {body_format.name} cannot read a field before it has the type; {advice}")

    def _register(self, model: Any, has_serializer: bool) -> None:
        if not isinstance(model, type) or not (has_serializer or is_model_class(model)):
            hint = "; other classes need serializer=" if isinstance(model, type) else ""
            raise ConfigurationError(f"topic '{self._topic}': {shown(model)} is not a {MODEL_KINDS} class{hint}")

        name = type_name(model)
        check_type(f"{model.__name__}: __message_type__", name)
        serializer: Any = create_default_serializer(self._topic, model, has_serializer=has_serializer)

        # Models may share a type only if each declares it. A class name or an inherited type collides by accident.
        others = [other for other, declared in self.by_model.items() if declared.name == name]
        if others and (model in others or not all("__message_type__" in vars(cls) for cls in (*others, model))):
            raise ConfigurationError(
                f"topic '{self._topic}' has two models named '{name}'; give each its own @message(type=…), "
                "which may be the same if both should read the same messages"
            )

        self.by_model[model] = MessageType(name, model, json=serializer, serializer=serializer)
        self.by_type.setdefault(name, self.by_model[model])

    def identify(self, message: Message) -> Message:
        """Return the message with its type and id, which a plain message or a structured CloudEvent lacks on arrival.

        Raises:
            Undecodable: The type or the id cannot be determined (C11).
        """
        if message.type and (
            message.content_type == JSON or isinstance(self._external, Plain) or not is_structured(message.content_type)
        ):
            return message

        if self._skips_unknown and self._is_tombstone(message):
            self._log_skipped(TOMBSTONE_TYPE, logging.WARNING)  # it may be a deletion that the application needs
            return replace(message, type=TOMBSTONE_TYPE, content_type=self.format.content_type)

        try:
            if not isinstance(self._external, Plain):
                return parse_structured_event(message)
            message = self._external.identify(message, next(iter(self.by_type)), self.format, self)
        except ValueError as error:
            raise Undecodable("", message.id, self._explain(message, error)) from error

        if self.skips(message.type):
            self._log_skipped(message.type, logging.INFO)
        return message

    def _log_skipped(self, message_type: str, level: int) -> None:
        if message_type not in self._logged_types and len(self._logged_types) < MAX_LOGGED_TYPES:
            self._logged_types.add(message_type)
            logger.log(level, SKIPPED, self._topic, message_type)

    def _is_tombstone(self, message: Message) -> bool:
        """Return whether an external message has a key but no body, in a format where that is not a valid message."""
        if message.body or message.key is None or not isinstance(self._external, Plain) or not self.format.has_fields:
            return False

        try:
            self.format.fields_of(b"", next(iter(self.by_type)))
        except ValueError:
            return True
        return False

    def _explain(self, message: Message, error: ValueError) -> str:
        return f"{error}{TOMBSTONE_ADVICE}" if self._is_tombstone(message) else str(error)

    def skips(self, message_type: str) -> bool:
        """Return whether the messages of a type are skipped, because the topic does not know it."""
        return self._skips_unknown and message_type not in self.by_type and message_type not in self.upcasts

    def find_aliased(self, document: Any, path: str, message_type: str) -> object:
        """Return a field of a parsed body under any of its names, or None. An empty type stands for all models."""
        for declared in self.by_model.values():
            if declared.json is not None and message_type in ("", declared.name):
                model: type = declared.model
                value = find_aliased(document, path.split("."), Position.of(model))
                if value is not None:
                    return value
        return None

    def update(self, message: Message) -> Message:
        """Apply the upcasts to an identified message.

        Raises:
            Undecodable: The body is not a JSON object, or an upcast failed.
        """
        if message.type not in self.upcasts:
            return message

        try:
            return self.upcasts.apply(self._with_data(message), self.format)
        except ValueError as error:
            raise Undecodable("", message.id, str(error)) from error

    def read(self, message: Message, model: type[Any] | None = None) -> Any:
        """Deserialize a message whose upcasts have been applied.

        Args:
            message: The result of `update`.
            model: The class to read. Defaults to the first model of the message's type.

        Raises:
            Undecodable: The type is unknown, or the body is invalid.
        """
        declared = self.by_type.get(message.type) if model is None else self.by_model[model]
        if declared is None:
            raise Undecodable("", message.id, f"type '{message.type}' is not one of {list(self.by_type)}")

        serializer = declared.serializer
        if not message.body and serializer is declared.json:
            message = self._with_data(message)

        try:
            if self._external is not None and message.headers:
                self.format.check_headers(message, declared.model)
            result = serializer.deserialize(message.body)
        except ValueError as error:
            if serializer is declared.json and (body := as_utf8(message.body)) != message.body:
                return self.read(replace(message, body=body), model)
            reason = self._explain(message, error)
            raise Undecodable("", message.id, f"body is not a valid {declared.name}: {reason}") from error

        if (guesses := declared.guesses) is not None:
            guesses.countdown -= 1
            if guesses.countdown <= 0:
                with suppress(ValueError):  # only a part that the model does not read can be invalid by now
                    guesses.check(self.format.fields_of(message.body, message.type))
        return result

    def parse(self, body: bytes, message_type: str | None) -> Any:
        """See `reliamq.Topic.parse`."""
        if message_type is None and len(self.by_type) > 1:
            raise ValueError(f"topic '{self._topic}' has several types, name one of {list(self.by_type)}")

        declared = self.by_type.get(message_type or next(iter(self.by_type)))
        if declared is None:
            raise ValueError(f"type '{message_type}' is not one of {list(self.by_type)}")
        if declared.json is None:
            return self.format.parse_json(body, declared.model)
        return declared.json.deserialize(body)

    def _with_data(self, message: Message) -> Message:
        """Give a CloudEvent without data an empty object as its body. An empty plain message may be a tombstone."""
        return message if message.body or isinstance(self._external, Plain) else replace(message, body=b"{}")

    def for_backend(self) -> Foreign | None:
        """Return the description that a backend needs for an external topic, or None if the topic is not external."""
        external = self._external
        if external is None:
            return None

        description = Foreign(self._read_for_backend, routes=tuple(external.routes), queue=external.queue)
        if self.format.fetches_schemas and self._is_identified_by_body():
            description = replace(description, is_prepared=self._is_prepared, prepare=self._prepare)
        if isinstance(external, Plain):
            return replace(description, plain=True, by_place=external.id is None, body_field=external.body_field)
        return description

    def _is_identified_by_body(self) -> bool:
        """Return whether the type, the id or the key of an external message depends on its decoded body."""
        plain = self._external
        if not isinstance(plain, Plain):
            return self._key is not None
        return plain.type is None or _reads_fields(plain) or (self._key is not None and plain.key is None)

    def _is_prepared(self, message: Message) -> bool:
        try:
            return self.format.is_prepared(message if isinstance(self._external, Plain) else self.identify(message))
        except Undecodable:  # no schema would help; the worker hits the same error and dead-letters the message
            return True

    async def _prepare(self, message: Message) -> None:
        """Fetch the schema of a message, however long the registry is unavailable. See `reliamq.spi.Foreign`."""
        with suppress(Undecodable):  # as in `_is_prepared`
            event = message if isinstance(self._external, Plain) else self.identify(message)
            while True:
                try:
                    return await self.format.prepare(event)
                except EffectBusy as error:
                    self._outage_log.warning(UNAVAILABLE, self._topic, message.id, str(error))
                    await anyio.sleep(error.retry_after.total_seconds())

    def _read_for_backend(self, message: Message) -> Message:
        """Fill in the type, id and key as far as they can be determined. See `reliamq.spi.Foreign`."""
        plain = self._external
        if self.format.guesses_types and isinstance(plain, Plain) and not self.format.is_prepared(message):
            return self._with_guessed_key(message, plain)

        try:
            message = self._with_source(self.identify(message))
            has_key = isinstance(self._external, Plain) and self._external.key is not None
            model = None if self._key is None or has_key else self.read(self.update(message))
        except Exception:  # including errors of validators; the worker hits the same error and dead-letters the message
            return message
        return message if model is None else self._with_key(message, model)

    def _with_guessed_key(self, message: Message, plain: Plain) -> Message:
        """Fill in only the key. The worker determines the type and the id, after it has fetched the schema."""
        if plain.key is None and self._key is None:
            return message

        guessing = replace(plain, type=lambda stored: self.format.guess_type(stored.body), id=None)
        try:
            guessed = guessing.identify(message, "", self.format)
        except ValueError:  # it has another type, or else the worker dead-letters it
            return message
        return replace(message, key=self._read_for_backend(guessed).key)

    def _with_source(self, message: Message) -> Message:
        """Prefix the id with the source if the event resembles one of reliamq's, but its time is not in UTC."""
        if isinstance(self._external, Plain) or not message.time.utcoffset():
            return message

        is_prefixed = message.id.startswith(f"{message.source} ")
        return message if is_prefixed else replace(message, id=with_source(message.source, message.id))

    def _with_key(self, message: Message, model: object) -> Message:
        try:
            return replace(message, key=encode_key(self._key and self._key(model)))
        except Exception as error:  # raised by the user's function
            if self._key_error_throttle.admit():
                logger.error(KEY_FUNCTION_FAILED, self._topic, message.id, error)
            return message


def _reads_fields(plain: Plain) -> bool:
    return any(isinstance(source, InBody) for source in (plain.type, plain.id, plain.key))
