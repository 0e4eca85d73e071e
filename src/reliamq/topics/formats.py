"""What a topic can do with a body apart from converting it to a model. Each built-in serializer has a subclass."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from reliamq.settings import Settings
from reliamq.spi import Message
from reliamq.spi.messages import JSON
from reliamq.topics.bodies import parse_body
from reliamq.topics.json.exact import dump_exact

__all__ = ["JSON_FORMAT", "Format", "FoundType", "JsonFormat"]


class FoundType(NamedTuple):
    """The type of a message according to its body.

    Attributes:
        name: The message type, which the topic may not know.
        record: The name that the writer's schema gives it. It does not change when a model is renamed.
    """

    name: str
    record: str


class Format:
    """The format of one topic's bodies. This base class treats them as opaque, as a custom serializer does.

    Attributes:
        name: The serializer's name, for errors.
        content_type: The media type of the bodies.
        has_fields: Whether `fields_of` works, which `InBody` needs.
        fields_need_type: Whether `fields_of` depends on the message type.
        has_upcasts: Whether `with_fields` works too, which upcasts need.
        resolves_fields: Whether schemas decide which fields a model gets, so that a change is not a guess.
        finds_types: Whether `find_type` works, so that a plain message needs no other type.
        needs_prepare: Whether a worker awaits `prepare` for each message.
        fetches_schemas: Whether a body can only be read after `prepare`.
        guesses_types: Whether `guess_type` works, so that a backend need not wait for `prepare`.
        misread_content_types: The other formats whose bodies this one might accept, with wrong values.
    """

    has_fields = False
    fields_need_type = False
    has_upcasts = False
    resolves_fields = False
    finds_types = False
    needs_prepare = False
    fetches_schemas = False
    guesses_types = False
    misread_content_types: tuple[str, ...] = ()

    def __init__(self, name: str, content_type: str) -> None:
        self.name = name
        self.content_type = content_type

    def can_read(self, message_type: str) -> bool:
        """Return False if `fields_of` needs a class for this type, and the topic has none."""
        return True

    def fields_of(self, body: bytes, message_type: str) -> Any:
        """Return a body as dicts, lists and scalars, or raise ValueError. The type is empty if it is not known yet."""
        raise NotImplementedError

    def with_fields(self, fields: dict[str, Any]) -> bytes:
        """Return a body from which the serializer reads the result of an upcast. It is never stored."""
        raise NotImplementedError

    def find_type(self, message: Message) -> FoundType:
        """Return the type of a plain message, or raise ValueError."""
        raise NotImplementedError

    def assume_type(self, message: Message, only_type: str) -> str:
        """Without `finds_types`, return the only type, unless a plain message shows another. Raises ValueError."""
        return only_type

    def check_headers(self, message: Message, model: type) -> None:
        """Raise ValueError if the headers of an external message show that a model would misread it."""

    def guess_type(self, body: bytes) -> str:
        """Return the type from which to take the key of a body that is not prepared, or raise ValueError."""
        raise NotImplementedError

    def parse_json(self, text: bytes, model: type) -> Any:
        """Read an instance of a class other than a pydantic model from JSON, or raise ValueError."""
        raise ValueError(f"{model.__name__} cannot be read from JSON, because it is not a pydantic model")

    def json_fields(self, model: type) -> list[str] | None:
        """Return the fields of a class other than a pydantic model, or None if `parse_json` cannot read it."""
        return None

    def payload_of(self, model: type) -> Mapping[str, Any] | None:
        """Return the AsyncAPI payload of a model. With None, it is the JSON Schema of the pydantic model, if any."""
        return None

    def is_prepared(self, message: Message) -> bool:
        """Return whether `prepare` has nothing to do for a message."""
        return True

    async def prepare(self, message: Message) -> None:
        """Fetch and cache the writer's schema of an unwrapped message. The errors are those of `Transform.unwrap`."""

    async def load_ids(self, settings: Settings, *, required: bool) -> None:
        """Look up the schema ids that publishing needs. They remain valid after the application has closed.

        Args:
            settings: The application's settings.
            required: Whether an id that is missing is an error now, and not only when a message needs it.

        Raises:
            ConfigurationError: The registry is misconfigured, or a required id is missing.
            StoreUnavailable: The registry stayed unavailable.
        """


class JsonFormat(Format):
    """The default format."""

    has_fields = True
    has_upcasts = True

    def fields_of(self, body: bytes, message_type: str) -> Any:
        return parse_body(body)

    def with_fields(self, fields: dict[str, Any]) -> bytes:
        return dump_exact(fields)


JSON_FORMAT = JsonFormat("JSON", JSON)
