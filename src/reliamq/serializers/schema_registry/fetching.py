"""Fetches the schema with an id, and its references, from the right context of the registry.

An id is unique only within a context. Given a subject, Confluent's registry searches for the id under that subject in
the default context, then in the other contexts, and finally under any subject of the default context.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from http import HTTPStatus
from urllib.parse import urlencode

from reliamq.serializers.schema_registry.api import StoredSchema, Usages, is_not_found, parse, subject_path
from reliamq.serializers.schema_registry.contract import EncryptedSchema, Reference, Schema, UnknownSchema
from reliamq.serializers.schema_registry.limits import MAX_SCHEMA_BYTES, Budget
from reliamq.serializers.schema_registry.transport import Transport, quoted

__all__ = ["fetch_schema"]

CONTEXT_PREFIX = re.compile(r":\.[^:]*:")
UNSUPPORTED_STATUSES = (
    HTTPStatus.FORBIDDEN,
    HTTPStatus.NOT_FOUND,
    HTTPStatus.METHOD_NOT_ALLOWED,
    HTTPStatus.NOT_IMPLEMENTED,
)


async def fetch_schema(transport: Transport, schema_id: int, subjects: Sequence[str]) -> Schema:
    """Implement `Registry.schema`, without a cache."""
    return await _Fetch(transport, schema_id).run(subjects)


class _Fetch:
    def __init__(self, transport: Transport, schema_id: int) -> None:
        self._transport = transport
        self._path = f"schemas/ids/{schema_id}"
        self._name = f"schema {schema_id} of the registry {transport.url}"
        self._budget = Budget(self._unusable)
        self._responses: dict[str, StoredSchema] = {}

    async def run(self, subjects: Sequence[str]) -> Schema:
        context, stored = await self._locate(subjects)
        if (rule := stored.encryption_rule()) is not None:
            raise EncryptedSchema(
                f"{self._name} has {rule}, and reliamq cannot decrypt its values; "
                "read the topic with Raw(), and pass the bodies to Confluent's deserializer"
            )
        return await self._resolve(stored, context, 0)

    async def _locate(self, subjects: Sequence[str]) -> tuple[str, StoredSchema]:
        """Return the schema, after the prefix of its context. That is empty for the default context."""
        answers = {}
        for subject in subjects:
            if (stored := await self._get(f"{self._path}?{urlencode({'subject': subject})}")) is not None:
                answers[subject] = stored

        if not answers:  # the producer may have another naming strategy
            if (stored := await self._get(self._path)) is None:
                raise self._unusable("does not exist")
            return "", stored

        first = next(iter(answers.values()))
        is_unanimous = all(stored.text == first.text for stored in answers.values())
        if is_unanimous and not first.references:
            return "", first

        by_context = {}
        for subject, stored in answers.items():
            for qualified in [stored.subject] if stored.subject else await self._subjects_with_id(subject):
                context = _context_of(qualified)
                if qualified == context + subject:
                    by_context[context] = stored

        if "" in by_context:
            return "", by_context[""]
        if len(by_context) == 1:
            return by_context.popitem()
        if is_unanimous and not by_context:
            return "", first
        raise self._unusable("exists in several contexts; append the producer's to registry.url, as /contexts/.NAME")

    async def _subjects_with_id(self, subject: str) -> list[str]:
        query = urlencode({"subject": subject, "deleted": "true"})
        response = await self._transport.request("GET", f"{self._path}/versions?{query}")
        if response.status in UNSUPPORTED_STATUSES:
            return []
        return [usage.subject for usage in parse(self._transport, response, Usages).root]

    async def _resolve(self, stored: StoredSchema, context: str, depth: int) -> Schema:
        self._budget.add_text(stored.text)

        references = []
        for reference in stored.references or ():
            self._budget.add_reference(depth + 1)
            subject = reference.subject if _context_of(reference.subject) else context + reference.subject

            # Messages may outlive the soft deletion of a version
            referenced = await self._get(f"{subject_path(subject)}/versions/{reference.version}?deleted=true")
            if referenced is None:
                version = f"version {reference.version} of subject '{quoted(subject)}'"
                raise self._unusable(f"refers to the missing {version}")

            schema = await self._resolve(referenced, _context_of(subject), depth + 1)
            references.append(Reference(reference.name, reference.subject, schema))
        return Schema(stored.kind or "AVRO", stored.text, tuple(references))

    async def _get(self, path: str) -> StoredSchema | None:
        if path not in self._responses:
            response = await self._transport.request("GET", path)
            if is_not_found(response):
                return None
            if response.status == HTTPStatus.OK and response.is_too_large:
                raise self._unusable(f"is larger than {MAX_SCHEMA_BYTES >> 20} MiB")
            self._responses[path] = parse(self._transport, response, StoredSchema)
        return self._responses[path]

    def _unusable(self, problem: str) -> UnknownSchema:
        return UnknownSchema(f"{self._name} {problem}")


def _context_of(subject: str) -> str:
    match = CONTEXT_PREFIX.match(subject)
    return "" if match is None else match[0]
