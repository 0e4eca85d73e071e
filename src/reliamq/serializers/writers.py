"""Fetches the schemas with which the messages of a topic were written."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

from reliamq.runtime.clock import Clock
from reliamq.runtime.text import visible
from reliamq.serializers.framing import is_framed, schema_id_of
from reliamq.serializers.schema_registry import (
    EncryptedSchema,
    Registry,
    RegistryUnavailable,
    Schema,
    UnknownSchema,
    open_registry,
)
from reliamq.serializers.schema_registry.contract import AccessDenied
from reliamq.serializers.subjects import RegisteredFormat, Strategy
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError, EffectBusy, Message, Undecodable
from reliamq.topics import Plain, Topic
from reliamq.topics.serializer import SerializerFactory

__all__ = ["ID_HEADER", "ID_IN_HEADER", "NO_REGISTRY", "UNCHECKED", "FetchingFormat", "shortened"]

logger = logging.getLogger("reliamq.consuming")

ID_HEADER = "__value_schema_id"
OUTAGE_PAUSE = timedelta(seconds=2)
MAX_REMEMBERED = 1000
"""Limits the failures and the warnings that are kept, because malformed messages can carry any id."""
MAX_DETAIL_CHARACTERS = 300

ID_IN_HEADER = f"its schema id is in the header '{ID_HEADER}'; configure the producer to put the id in the body"
UNCHECKED = "a message is read without its writer's schema, so another type or an encrypted value may go unnoticed: "
NO_REGISTRY = UNCHECKED + "registry.url is not set, or the application is not open"


class FetchingFormat[W](RegisteredFormat):
    """A format that looks up the schema id of each body that it reads. `W` is a parsed schema.

    A message is dead-lettered if its schema has an encryption rule, is invalid (with `fetches_schemas`), or is missing
    (with `needs_registry`). Otherwise a message without a usable schema is read with a warning.

    Attributes:
        needs_registry: Whether the topic cannot be read at all without a registry.
        has_untyped_messages: Whether the topic is external, and nothing but the schema names the type of a message.
        registry: The registry while the topic is open, if one is configured.
    """

    needs_registry = False

    def __init__(self, name: str, content_type: str, topic: Topic[Any], strategy: Strategy | None) -> None:
        super().__init__(name, content_type, topic, strategy)
        self.has_untyped_messages = isinstance(topic.foreign, Plain) and topic.foreign.type is None
        self.registry: Registry | None = None
        self._writers: dict[int, W] = {}
        self._failures: dict[int, str] = {}  # why an id was unusable when it was last requested
        self._unchecked: set[int] = set()  # the failed ids whose messages are read nevertheless
        self._warnings: set[str] = set()

    def own_writer(self, model: type) -> W:
        """Return the parsed schema with which the topic writes a model."""
        raise NotImplementedError

    def parse_writer(self, schema_id: int, schema: Schema) -> W:
        """Parse a schema from the registry, or raise ValueError."""
        raise NotImplementedError

    def forget_writers(self) -> None:
        """Empty the caches, because the registry may be another one than last time, as in the test harness."""
        self._writers = {}
        self._failures = {}
        self._unchecked = set()

    def attach_serializers(self, factory: SerializerFactory) -> None:
        """Make this the format of its topic."""
        self.check_subjects()

        # reliamq's own messages name their type, and have no encryption rule
        self.needs_prepare = self.needs_registry or (self.topic.foreign is not None and self._strategy is not None)
        self.topic.codec.set_serializer(factory, self)
        if self.needs_prepare:
            self.topic.codec.add_resource(self._open)

    @asynccontextmanager
    async def _open(self, settings: Settings, clock: Clock) -> AsyncIterator[None]:
        self.forget_writers()

        is_relay = self.topic.home is not None and self.topic.home.is_relay_only()
        if is_relay or (settings.registry.url is None and not self.needs_registry):
            yield
            return

        async with open_registry(settings) as registry:
            self.registry = registry
            try:
                yield
            finally:
                self.registry = None

    def is_prepared(self, message: Message) -> bool:
        if not self.needs_registry and (message.type or self.registry is None):
            return True
        return not is_framed(message.body) or self._is_looked_up(schema_id_of(message.body))

    def _is_looked_up(self, schema_id: int) -> bool:
        return self.known_writer(schema_id) is not None or schema_id in self._unchecked

    async def prepare(self, message: Message) -> None:
        if ID_HEADER in message.headers:
            if self.needs_registry:
                raise Undecodable("", message.id, ID_IN_HEADER)
            self.warn_once(UNCHECKED + ID_IN_HEADER)
        if not is_framed(message.body):
            return

        schema_id = schema_id_of(message.body)
        if self._is_looked_up(schema_id):
            return

        if self.registry is not None:
            await self._fetch(self.registry, message, schema_id)
        elif self.needs_registry:
            raise ConfigurationError(f"topic '{self.topic.name}' cannot fetch a schema while its application is closed")
        else:
            self.warn_once(NO_REGISTRY)

    async def _fetch(self, registry: Registry, message: Message, schema_id: int) -> None:
        subjects = list(dict.fromkeys(subject for subject, _ in self.subjects.values()))
        try:
            schema = await registry.schema(schema_id, subjects)
            if schema_id not in self._writers:  # many messages may have waited for the same request
                self._writers[schema_id] = self.parse_writer(schema_id, schema)
        except RegistryUnavailable as error:
            reason = f"schema {schema_id} cannot be fetched: {error}"
            if self.needs_registry or not isinstance(error, AccessDenied):
                raise EffectBusy(OUTAGE_PAUSE, reason) from error
            self._on_unusable(message, schema_id, reason, is_needed=False)
        except EncryptedSchema as error:
            raise Undecodable("", message.id, str(error)) from error
        except UnknownSchema as error:
            self._on_unusable(message, schema_id, str(error), is_needed=self.needs_registry)
        except ValueError as error:
            reason = f"schema {schema_id} is unusable: {shortened(error)}"
            self._on_unusable(message, schema_id, reason, is_needed=self.fetches_schemas)

    def _on_unusable(self, message: Message, schema_id: int, reason: str, *, is_needed: bool) -> None:
        if len(self._failures) >= MAX_REMEMBERED:
            oldest = next(iter(self._failures))
            del self._failures[oldest]
            self._unchecked.discard(oldest)
        self._failures[schema_id] = reason

        if is_needed:
            raise Undecodable("", message.id, reason)
        self._unchecked.add(schema_id)
        self.warn_once(UNCHECKED + reason)

    def known_writer(self, schema_id: int) -> W | None:
        """Return the schema with an id, if it is one of the topic's own or has been fetched."""
        for model, own_id in self.ids.items():
            if own_id == schema_id:
                return self.own_writer(model)
        return self._writers.get(schema_id)

    def require_writer(self, schema_id: int) -> W:
        """Return the schema with an id, or raise ValueError with the reason why it is not known."""
        writer = self.known_writer(schema_id)
        if writer is None:
            raise ValueError(self._failures.get(schema_id, f"schema {schema_id} has not been fetched"))
        return writer

    def warn_once(self, problem: str) -> None:
        """Log a problem that many messages of the topic share."""
        if problem in self._warnings:
            return

        if len(self._warnings) >= MAX_REMEMBERED:
            self._warnings.clear()
        self._warnings.add(problem)
        logger.warning("topic '%s': %s", self.topic.name, visible(problem))


def shortened(error: Exception) -> str:
    """Return the text of a parser's error, which may quote whole schemas."""
    text = str(error)
    return text if len(text) <= MAX_DETAIL_CHARACTERS else f"{text[:MAX_DETAIL_CHARACTERS]}…"
