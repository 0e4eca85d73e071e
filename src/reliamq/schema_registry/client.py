"""Implements `Registry` on Confluent's REST API."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from http import HTTPStatus
from typing import Any, TypeVar
from urllib.parse import quote

import anyio
from pydantic import BaseModel, Field, ValidationError

from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.outage_log import OutageLog
from reliamq.schema_registry.cache import SchemaCache
from reliamq.schema_registry.contract import (
    Kind,
    Reference,
    RegistryUnavailable,
    Schema,
    SchemaRejected,
    UncheckableSchema,
    UnknownSchema,
)
from reliamq.schema_registry.limits import MAX_SCHEMA_BYTES, Budget, check_limits
from reliamq.schema_registry.transport import Misconfigured, Response, Transport, quoted
from reliamq.settings import RegistrySettings
from reliamq.spi import ConfigurationError

__all__ = ["RegistryClient"]

logger = logging.getLogger("reliamq.app")
M = TypeVar("M", bound=BaseModel)

# A wrong path is HTTP 404 as well, so only these codes mean that a subject, a version or a schema does not exist
NOT_FOUND_CODES = (40401, 40402, 40403)
OPERATION_DENIED_CODE = 40301  # the user is authenticated, but lacks a permission
MAX_ID = (1 << 31) - 1  # for a larger id, registries answer as they do for a wrong path
REJECTED_STATUSES = (HTTPStatus.CONFLICT, HTTPStatus.REQUEST_ENTITY_TOO_LARGE, HTTPStatus.UNPROCESSABLE_ENTITY)
NO_REASON = "it breaks the subject's compatibility rule; the registry gives no details"


class _OutdatedReferences(SchemaRejected):
    """The registry has the text of a schema with other references, and treats the two as the same schema."""


class _StoredReference(BaseModel):
    name: str
    subject: str
    version: int


class _StoredSchema(BaseModel):
    text: str = Field(alias="schema")
    kind: Kind | None = Field(default=None, alias="schemaType")  # absent for Avro
    references: list[_StoredReference] | None = None


class _Id(BaseModel):
    id: int = Field(ge=0, le=MAX_ID)


class _Version(_Id):
    version: int
    references: list[_StoredReference] | None = None


class _Verdict(BaseModel):
    is_compatible: bool
    messages: list[str] | None = None


class RegistryClient:
    """A `Registry` on a server. Call `connect` first, and `aclose` at the end."""

    def __init__(self, settings: RegistrySettings) -> None:
        self._transport = Transport(settings)
        self._cache = SchemaCache(self._fetch)
        self._versions: dict[tuple[str, Schema], _Version] = {}
        self._is_connected = False

    async def connect(self, max_wait: float) -> None:
        """Check the URL and the credentials, unless an earlier call has done so.

        Args:
            max_wait: The seconds after which an unavailable registry is no longer retried.

        Raises:
            ConfigurationError: The failure points to the settings.
            RegistryUnavailable: The registry stayed unavailable.
        """
        deadline = anyio.current_time() + max_wait
        delay = RetryDelay(first=0.2, ceiling=5.0)
        log = OutageLog(logger)

        while not self._is_connected:
            try:
                await self._probe()
            except Misconfigured as error:
                raise ConfigurationError(str(error)) from error
            except RegistryUnavailable as error:
                if anyio.current_time() >= deadline:
                    detail = f"{error.detail}; check registry.url, and that the registry is running"
                    raise RegistryUnavailable(error.url, detail) from error
                log.warning("waiting for the schema registry: %s", error)
                await anyio.sleep(min(delay.longer(), deadline - anyio.current_time()))
            else:
                self._is_connected = True

    async def _probe(self) -> None:
        response = await self._transport.request("GET", "schemas/types")
        if response.error_code == OPERATION_DENIED_CODE:  # permissions on single subjects are sufficient
            return
        if response.status != HTTPStatus.OK or not isinstance(response.body, list):
            raise self._transport.error_for(response)

    async def aclose(self) -> None:
        """Cancel the running requests, and close the connections."""
        with anyio.CancelScope(shield=True):
            await self._cache.aclose()
            await self._transport.aclose()

    # --- reading ---------------------------------------------------------------------------------------------------

    async def schema(self, schema_id: int) -> Schema:
        if schema_id > MAX_ID:
            raise UnknownSchema(f"schema {schema_id} does not exist, because ids end at {MAX_ID}")
        return await self._cache.get(schema_id)

    async def _fetch(self, schema_id: int) -> Schema:
        def unusable(problem: str) -> UnknownSchema:
            return UnknownSchema(f"schema {schema_id} of the registry {self._transport.url} {problem}")

        budget = Budget(unusable)
        fetched: dict[str, _StoredSchema] = {}

        async def resolve(path: str, if_missing: str, depth: int) -> Schema:
            if path not in fetched:
                response = await self._transport.request("GET", path)
                if _is_not_found(response):
                    raise unusable(if_missing)
                if response.status == HTTPStatus.OK and response.is_too_large:
                    raise unusable(f"is larger than {MAX_SCHEMA_BYTES >> 20} MiB")
                fetched[path] = self._parse(response, _StoredSchema)

            stored = fetched[path]
            budget.add_text(stored.text)

            references = []
            for reference in stored.references or ():
                budget.add_reference(depth + 1)
                # Messages may outlive the soft deletion of a version
                version_path = f"{_subject_path(reference.subject)}/versions/{reference.version}?deleted=true"
                missing = f"refers to the missing version {reference.version} of subject '{quoted(reference.subject)}'"
                schema = await resolve(version_path, missing, depth + 1)
                references.append(Reference(reference.name, reference.subject, schema))
            return Schema(stored.kind or "AVRO", stored.text, tuple(references))

        return await resolve(f"schemas/ids/{schema_id}", "does not exist", 0)

    async def find_id(self, subject: str, schema: Schema) -> int | None:
        check_limits(subject, schema)
        try:
            found = await self._find(subject, schema)
        except _OutdatedReferences:  # `register` reports it
            return None
        return None if found is None else found.id

    async def _find(self, subject: str, schema: Schema) -> _Version | None:
        if (subject, schema) in self._versions:
            return self._versions[subject, schema]

        versions = []
        for reference in schema.references:
            found = await self._find(reference.subject, reference.schema)
            if found is None:
                return None
            versions.append(found.version)

        response = await self._transport.request("POST", _subject_path(subject), _request_body(schema, versions))
        if _is_not_found(response):
            return None
        _raise_if_rejected(subject, response)

        found = self._parse(response, _Version)
        if schema.kind == "AVRO":
            await self._verify_references(subject, schema, versions, found)

        self._versions[subject, schema] = found
        return found

    async def _verify_references(self, subject: str, schema: Schema, versions: Sequence[int], found: _Version) -> None:
        """Apicurio 2 identifies a schema by its text alone. With a wrong id, Avro is silently read as other values."""
        wanted = {(reference.subject, version) for reference, version in zip(schema.references, versions, strict=True)}
        stored = {(reference.subject, reference.version) for reference in found.references or ()}
        if not stored or stored == wanted:
            return

        if _referenced_texts(await self.schema(found.id)) != _referenced_texts(schema):
            raise _OutdatedReferences(
                f"the registry has the schema for subject '{subject}' with other versions of its references, and does "
                'not tell the two apart; change the text of the schema too, for example its "doc"'
            )

    # --- registering -----------------------------------------------------------------------------------------------

    async def register(self, subject: str, schema: Schema) -> int:
        check_limits(subject, schema)
        return await self._register(subject, schema)

    async def _register(self, subject: str, schema: Schema) -> int:
        if (found := await self._find(subject, schema)) is not None:
            return found.id

        versions = []
        for reference in schema.references:
            await self._register(reference.subject, reference.schema)
            found = await self._find(reference.subject, reference.schema)
            if found is None:
                detail = f"the new version of subject '{reference.subject}' is not visible yet; try again"
                raise RegistryUnavailable(self._transport.url, detail)
            versions.append(found.version)

        path = f"{_subject_path(subject)}/versions"
        response = await self._transport.request("POST", path, _request_body(schema, versions))
        _raise_if_rejected(subject, response)
        schema_id = self._parse(response, _Id).id

        if schema.references:
            await self._find(subject, schema)  # raises if the registry has ignored the new references
        return schema_id

    # --- checking compatibility ------------------------------------------------------------------------------------

    async def incompatibilities(self, subject: str, schema: Schema) -> Sequence[str]:
        try:
            check_limits(subject, schema)
        except SchemaRejected as error:
            return [str(error)]

        reasons: list[str] = []
        unchecked: list[str] = []
        for own_subject, own_schema in _with_references(subject, schema):
            prefix = "" if own_schema is schema else f"reference '{own_subject}': "
            try:
                reasons += [prefix + reason for reason in await self._check(own_subject, own_schema)]
            except SchemaRejected as error:
                reasons.append(str(error))
            except UncheckableSchema as error:
                unchecked.append(prefix + str(error))

        if unchecked and not reasons:
            raise UncheckableSchema("; ".join(unchecked))
        return list(dict.fromkeys(reasons))

    async def _check(self, subject: str, schema: Schema) -> Sequence[str]:
        """Check one schema. A reference that is not registered yet is replaced by its subject's latest version."""
        if await self._find(subject, schema) is not None or await self._latest(subject) is None:
            return ()

        versions = []
        pending = []
        for reference in schema.references:
            found = await self._find(reference.subject, reference.schema)
            if found is None:
                pending.append(f"'{reference.subject}'")
                found = await self._latest(reference.subject)
            if found is not None:
                versions.append(found.version)

        uncheckable = UncheckableSchema(f"its references must be registered first: {', '.join(pending)}")
        if len(versions) < len(schema.references):
            raise uncheckable

        response = await self._request_verdict(subject, _request_body(schema, versions))
        if pending and response.status == HTTPStatus.UNPROCESSABLE_ENTITY:  # it needs the new version of a reference
            raise uncheckable
        _raise_if_rejected(subject, response)

        verdict = self._parse(response, _Verdict)
        if verdict.is_compatible:
            return ()
        return [quoted(message) for message in verdict.messages or [NO_REASON]]

    async def _latest(self, subject: str) -> _Version | None:
        response = await self._transport.request("GET", f"{_subject_path(subject)}/versions/latest")
        return None if _is_not_found(response) else self._parse(response, _Version)

    async def _request_verdict(self, subject: str, body: object) -> Response:
        """Check against all versions that the subject's rule covers. Older registries check only a single version."""
        path = f"compatibility/{_subject_path(subject)}/versions"
        response = await self._transport.request("POST", f"{path}?verbose=true", body)
        if response.status in (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED):
            response = await self._transport.request("POST", f"{path}/latest?verbose=true", body)
        return response

    def _parse(self, response: Response, model: type[M]) -> M:
        if response.status != HTTPStatus.OK:
            raise self._transport.error_for(response)

        try:
            return model.model_validate(response.body)
        except ValidationError as error:
            raise self._transport.error_for(response) from error


def _subject_path(subject: str) -> str:
    return f"subjects/{quote(subject, safe='', errors='replace')}"


def _request_body(schema: Schema, versions: Sequence[int]) -> dict[str, Any]:
    """Return a schema in the API's form, given the registered version of each of its references."""
    references = [
        {"name": reference.name, "subject": reference.subject, "version": version}
        for reference, version in zip(schema.references, versions, strict=True)
    ]
    return {"schema": schema.text, "schemaType": schema.kind, "references": references}


def _with_references(subject: str, schema: Schema) -> list[tuple[str, Schema]]:
    """Return a schema and its distinct references with their subjects, each after its own references."""
    found = []
    for reference in schema.references:
        found += _with_references(reference.subject, reference.schema)
    return list(dict.fromkeys([*found, (subject, schema)]))


def _referenced_texts(schema: Schema) -> set[str]:
    return {referenced.text for _, referenced in _with_references("", schema)} - {schema.text}


def _is_not_found(response: Response) -> bool:
    return response.status == HTTPStatus.NOT_FOUND and response.error_code in NOT_FOUND_CODES


def _raise_if_rejected(subject: str, response: Response) -> None:
    if response.status in REJECTED_STATUSES:
        reason = response.message or f"HTTP {response.status}"
        raise SchemaRejected(f"the registry rejected the schema for subject '{subject}': {reason}")
