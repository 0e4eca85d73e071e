"""The subjects of a topic in the schema registry, and the schema ids with which it publishes."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import cached_property
from typing import Any, Literal

from reliamq.serializers.framing import encode_header
from reliamq.serializers.schema_registry import EncryptedSchema, Registry, Schema, open_registry
from reliamq.settings import Settings
from reliamq.spi import ConfigurationError
from reliamq.topics import Topic, type_name
from reliamq.topics.formats import Format

__all__ = ["RegisteredFormat", "Strategy", "schema_to_register", "subjects_of"]

logger = logging.getLogger("reliamq.app")
Strategy = Literal["topic", "record", "topic-record"]

NOT_LOADED = (
    "its schema id has not been looked up; add messages while the application is open, "
    "or call reliamq.sync.load_schemas(app) once when the process starts"
)
NO_REGISTRY = (
    "no schema registry is configured; set url under [registry] in reliamq.toml, or RELIAMQ_REGISTRY__URL, and restart"
)
NOT_REGISTERED = (
    "its schema is not registered under subject '{}'; run 'reliamq schemas register APP --topic {}', and restart"
)


def subjects_of(topic: Topic[Any]) -> Sequence[tuple[str, Schema]]:
    """Return each subject of a topic with its schema. The result is empty if the topic needs no registry."""
    body_format = topic.reader.format
    return list(dict.fromkeys(body_format.subjects.values())) if isinstance(body_format, RegisteredFormat) else []


async def schema_to_register(topic: Topic[Any], registry: Registry, subject: str, schema: Schema) -> Schema:
    """Return a schema from `subjects_of` in the form that suits the existing versions of its subject."""
    body_format = topic.reader.format
    if isinstance(body_format, RegisteredFormat):
        return await body_format.choose_form(registry, subject, schema)
    return schema


class RegisteredFormat(Format):
    """A format whose bodies start with the id of a schema in the registry.

    Args:
        name: The serializer's name, for errors.
        content_type: The media type of the bodies.
        topic: The topic.
        strategy: How subjects are named, or None if the topic does not use a registry.

    Attributes:
        ids: The schema id of each model that can be published.
    """

    def __init__(self, name: str, content_type: str, topic: Topic[Any], strategy: Strategy | None) -> None:
        super().__init__(name, content_type)
        self.topic = topic
        self.ids: dict[type, int] = {}
        self._strategy = strategy
        self._problems = dict.fromkeys(topic.models, NOT_LOADED)

    def describe(self, model: type) -> tuple[str, Schema]:
        """Return the record name and the schema of a model."""
        raise NotImplementedError

    async def find_id(self, registry: Registry, subject: str, schema: Schema) -> int | None:
        """Return the id of one of the topic's schemas, in any form in which it may be registered."""
        return await registry.find_id(subject, schema)

    async def choose_form(self, registry: Registry, subject: str, schema: Schema) -> Schema:
        """See `schema_to_register`."""
        return schema

    @cached_property  # deferred, because a model may refer to classes that are declared after its topic
    def subjects(self) -> dict[type, tuple[str, Schema]]:
        """The subject and the schema of each model."""
        if self._strategy is None:
            return {}

        name = self.topic.name
        subjects = {}
        for model in self.topic.models:
            record, schema = self.describe(model)
            subject = {"topic": f"{name}-value", "record": record, "topic-record": f"{name}-{record}"}[self._strategy]
            subjects[model] = (subject, schema)
        return subjects

    def check_subjects(self) -> None:
        """Raise ConfigurationError if the schemas of different types would become versions of one subject."""
        if self._strategy != "topic" or len(set(map(type_name, self.topic.models))) == 1:
            return

        if len(set(self.subjects.values())) > 1:
            raise ConfigurationError(
                f"topic '{self.topic.name}' has several schemas, which cannot share the subject "
                f'\'{self.topic.name}-value\'; pass subject="topic-record" or subject="record" to {self.name}'
            )

    async def load_ids(self, settings: Settings, *, required: bool) -> None:
        if not self.subjects:
            return

        ids: dict[type, int] = {}
        problems: dict[type, str] = {}
        if settings.registry.url is None:
            problems = dict.fromkeys(self.subjects, NO_REGISTRY)
        else:
            async with open_registry(settings) as registry:
                for model, (subject, schema) in self.subjects.items():
                    try:
                        schema_id = await self.find_id(registry, subject, schema)
                    except EncryptedSchema as error:
                        problems[model] = str(error)
                        continue

                    if schema_id is None:
                        problems[model] = NOT_REGISTERED.format(subject, self.topic.name)
                    else:
                        ids[model] = schema_id

        self._problems |= problems
        self.ids = ids
        for model in problems:
            if required:
                raise self._cannot_publish(model)
            logger.info("%s; its handlers start nevertheless", self._cannot_publish(model))

    def header_of(self, model: type) -> bytes:
        """Return the start of a model's bodies.

        Raises:
            ConfigurationError: Its schema id is unknown.
        """
        schema_id = self.ids.get(model)
        if schema_id is None:
            raise self._cannot_publish(model)
        return encode_header(schema_id)

    def _cannot_publish(self, model: type) -> ConfigurationError:
        return ConfigurationError(f"topic '{self.topic.name}' cannot publish {model.__name__}: {self._problems[model]}")
