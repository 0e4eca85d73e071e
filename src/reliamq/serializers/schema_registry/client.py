"""Implements `Registry` on Confluent's REST API."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from http import HTTPStatus
from typing import Any

import anyio
from pydantic import BaseModel

from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.retrying import retry
from reliamq.serializers.schema_registry.api import (
    MAX_ID,
    Id,
    StoredSchema,
    Verdict,
    Version,
    is_not_found,
    parse,
    subject_path,
)
from reliamq.serializers.schema_registry.cache import SchemaCache
from reliamq.serializers.schema_registry.contract import (
    EncryptedSchema,
    Misconfigured,
    RegistryUnavailable,
    Schema,
    SchemaRejected,
    UncheckableSchema,
    UnknownSchema,
)
from reliamq.serializers.schema_registry.fetching import fetch_schema
from reliamq.serializers.schema_registry.limits import check_limits
from reliamq.serializers.schema_registry.transport import Response, Transport, quoted
from reliamq.settings import RegistrySettings
from reliamq.spi import ConfigurationError

__all__ = ["RegistryClient"]

logger = logging.getLogger("reliamq.app")

OPERATION_DENIED_CODE = 40301  # the user is authenticated, but lacks a permission
REJECTED_STATUSES = (HTTPStatus.CONFLICT, HTTPStatus.REQUEST_ENTITY_TOO_LARGE, HTTPStatus.UNPROCESSABLE_ENTITY)
NO_REASON = "it breaks the subject's compatibility rule; the registry gives no details"


class _OutdatedReferences(SchemaRejected):
    """The registry has the text of a schema with other references, and treats the two as the same schema."""


class RegistryClient:
    """A `Registry` on a server. Call `connect` first, and `aclose` at the end."""

    def __init__(self, settings: RegistrySettings) -> None:
        self._transport = Transport(settings)
        self._cache = SchemaCache(partial(fetch_schema, self._transport))
        self._versions: dict[tuple[str, Schema], Version] = {}
        self._is_connected = False
        self._max_wait = 0.0

    async def connect(self, max_wait: float) -> None:
        """Check the URL and the credentials, unless an earlier call has done so.

        Args:
            max_wait: The seconds after which an unavailable registry is no longer retried, also in later calls.

        Raises:
            ConfigurationError: The failure points to the settings.
            RegistryUnavailable: The registry stayed unavailable.
        """
        self._max_wait = max_wait
        if self._is_connected:
            return

        try:
            await self._retry(self._probe)
        except Misconfigured as error:
            raise ConfigurationError(str(error)) from error
        self._is_connected = True

    async def _retry[T](self, operation: Callable[[], Awaitable[T]]) -> T:
        """Repeat an operation of a startup or a command during an outage. Consumers postpone messages instead."""
        log = OutageLog(logger)
        try:
            return await retry(
                operation,
                when=lambda error: isinstance(error, RegistryUnavailable) and not isinstance(error, Misconfigured),
                on_retry=lambda error: log.warning("waiting for the schema registry: %s", error),
                max_wait=self._max_wait,
            )
        except Misconfigured:
            raise
        except RegistryUnavailable as error:
            detail = f"{error.detail}; check registry.url, and that the registry is running"
            raise RegistryUnavailable(error.url, detail) from error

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

    async def schema(self, schema_id: int, subjects: Sequence[str] = ()) -> Schema:
        if schema_id > MAX_ID:
            raise UnknownSchema(f"schema {schema_id} does not exist, because ids end at {MAX_ID}")
        return await self._cache.get((schema_id, tuple(subjects)))

    async def latest_text(self, subject: str) -> str | None:
        latest = await self._retry(partial(self._latest, subject, StoredSchema))
        return None if latest is None else latest.text

    async def find_id(self, subject: str, schema: Schema) -> int | None:
        check_limits(subject, schema)
        try:
            found = await self._retry(partial(self._find, subject, schema))
        except _OutdatedReferences:  # `register` reports it
            return None

        if found is not None and (rule := found.encryption_rule()) is not None:
            raise EncryptedSchema(
                f"subject '{subject}' has {rule}, and reliamq would publish its values unencrypted; "
                "create the bodies with Confluent's serializer, and publish them with Raw()"
            )
        return None if found is None else found.id

    async def _find(self, subject: str, schema: Schema) -> Version | None:
        if (subject, schema) in self._versions:
            return self._versions[subject, schema]

        versions = []
        for reference in schema.references:
            found = await self._find(reference.subject, reference.schema)
            if found is None:
                return None
            versions.append(found.version)

        response = await self._transport.request("POST", subject_path(subject), _request_body(schema, versions))
        if is_not_found(response):
            return None
        _raise_if_rejected(subject, response)

        found = parse(self._transport, response, Version)
        if schema.kind == "AVRO":
            await self._verify_references(subject, schema, versions, found)

        self._versions[subject, schema] = found
        return found

    async def _verify_references(self, subject: str, schema: Schema, versions: Sequence[int], found: Version) -> None:
        """Apicurio 2 identifies a schema by its text alone. With a wrong id, Avro is silently read as other values."""
        wanted = {(reference.subject, version) for reference, version in zip(schema.references, versions, strict=True)}
        stored = {(reference.subject, reference.version) for reference in found.references or ()}
        if not stored or stored == wanted:
            return

        if _referenced_texts(await self.schema(found.id, [subject])) != _referenced_texts(schema):
            raise _OutdatedReferences(
                f"the registry has the schema for subject '{subject}' with other versions of its references, and does "
                'not tell the two apart; change the text of the schema too, for example its "doc"'
            )

    # --- registering -----------------------------------------------------------------------------------------------

    async def register(self, subject: str, schema: Schema) -> int:
        check_limits(subject, schema)
        return await self._retry(partial(self._register, subject, schema))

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

        path = f"{subject_path(subject)}/versions"
        response = await self._transport.request("POST", path, _request_body(schema, versions))
        _raise_if_rejected(subject, response)
        schema_id = parse(self._transport, response, Id).id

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
                found = await self._retry(partial(self._check, own_subject, own_schema))
                reasons += [prefix + reason for reason in found]
            except SchemaRejected as error:
                reasons.append(str(error))
            except UncheckableSchema as error:
                unchecked.append(prefix + str(error))

        if unchecked and not reasons:
            raise UncheckableSchema("; ".join(unchecked))
        return list(dict.fromkeys(reasons))

    async def _check(self, subject: str, schema: Schema) -> Sequence[str]:
        """Check one schema. A reference that is not registered yet is replaced by its subject's latest version."""
        if await self._find(subject, schema) is not None or await self._latest(subject, Version) is None:
            return ()

        versions = []
        pending = []
        for reference in schema.references:
            found = await self._find(reference.subject, reference.schema)
            if found is None:
                pending.append(f"'{reference.subject}'")
                found = await self._latest(reference.subject, Version)
            if found is not None:
                versions.append(found.version)

        uncheckable = UncheckableSchema(f"its references must be registered first: {', '.join(pending)}")
        if len(versions) < len(schema.references):
            raise uncheckable

        response = await self._request_verdict(subject, _request_body(schema, versions))
        if pending and response.status == HTTPStatus.UNPROCESSABLE_ENTITY:  # it needs the new version of a reference
            raise uncheckable
        _raise_if_rejected(subject, response)

        verdict = parse(self._transport, response, Verdict)
        if verdict.is_compatible:
            return ()
        return [quoted(message) for message in verdict.messages or [NO_REASON]]

    async def _latest[M: BaseModel](self, subject: str, model: type[M]) -> M | None:
        response = await self._transport.request("GET", f"{subject_path(subject)}/versions/latest")
        return None if is_not_found(response) else parse(self._transport, response, model)

    async def _request_verdict(self, subject: str, body: object) -> Response:
        """Check against all versions that the subject's rule covers. Older registries check only a single version."""
        path = f"compatibility/{subject_path(subject)}/versions"
        response = await self._transport.request("POST", f"{path}?verbose=true", body)
        if response.status in (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED):
            response = await self._transport.request("POST", f"{path}/latest?verbose=true", body)
        return response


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


def _raise_if_rejected(subject: str, response: Response) -> None:
    if response.status in REJECTED_STATUSES:
        reason = response.message or f"HTTP {response.status}"
        raise SchemaRejected(f"the registry rejected the schema for subject '{subject}': {reason}")
