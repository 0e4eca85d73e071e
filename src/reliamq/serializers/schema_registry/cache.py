"""Caches schemas by id, and keeps many waiting messages from flooding the registry with requests."""

from __future__ import annotations

import asyncio
import copy
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from reliamq.serializers.schema_registry.contract import RegistryUnavailable, Schema, UnknownSchema

__all__ = ["SchemaCache"]

RETRY_SECONDS = 1.0
"""After a failure, calls for the same id repeat its error for this long without a request."""
MAX_FAILURES = 1000
Key = tuple[int, tuple[str, ...]]
"""A schema id, and the subjects that determine its context."""


@dataclass(frozen=True)
class _Failure:
    retry_at: float
    error: RegistryUnavailable | UnknownSchema

    def new_error(self) -> Exception:
        """Return a copy of the error, because raising one instance repeatedly would grow its traceback."""
        if isinstance(self.error, RegistryUnavailable):
            return type(self.error)(self.error.url, self.error.detail)
        return copy.copy(self.error)


class SchemaCache:
    """Keeps each schema until it is closed, because the schema of an id never changes.

    Args:
        fetch: Requests the schema with an id.
    """

    def __init__(self, fetch: Callable[[int, tuple[str, ...]], Awaitable[Schema]]) -> None:
        self._fetch = fetch
        self._schemas: dict[Key, Schema] = {}
        self._failures: dict[Key, _Failure] = {}
        self._requests: dict[Key, asyncio.Task[Schema | _Failure]] = {}

    async def get(self, key: Key) -> Schema:
        """Return a schema. Cancelling the call does not affect other calls that wait for the same request."""
        if (schema := self._schemas.get(key)) is not None:
            return schema

        failure = self._failures.get(key)
        if failure is not None and time.monotonic() < failure.retry_at:
            raise failure.new_error()

        if key not in self._requests:
            self._requests[key] = asyncio.create_task(self._load(key))
        result = await asyncio.shield(self._requests[key])

        if isinstance(result, _Failure):
            raise result.new_error() from result.error.__cause__
        return result

    async def aclose(self) -> None:
        """Cancel the running requests, and wait until they have ended."""
        requests = list(self._requests.values())
        for request in requests:
            request.cancel()
        if requests:
            await asyncio.wait(requests)

    async def _load(self, key: Key) -> Schema | _Failure:
        try:
            schema = await self._fetch_confirmed(key)
        except (RegistryUnavailable, UnknownSchema) as error:
            return self._record_failure(key, error)
        finally:
            del self._requests[key]

        self._failures.pop(key, None)
        self._schemas[key] = schema
        return schema

    async def _fetch_confirmed(self, key: Key) -> Schema:
        """Ask twice before declaring an id unknown, because a replica may lag behind a new registration."""
        previous = self._failures.get(key)
        try:
            return await self._fetch(*key)
        except UnknownSchema:
            if previous is not None and isinstance(previous.error, UnknownSchema):
                raise

        await asyncio.sleep(RETRY_SECONDS)
        return await self._fetch(*key)

    def _record_failure(self, key: Key, error: RegistryUnavailable | UnknownSchema) -> _Failure:
        self._failures.pop(key, None)
        if len(self._failures) >= MAX_FAILURES:  # malformed messages can carry any id
            del self._failures[next(iter(self._failures))]

        failure = _Failure(time.monotonic() + RETRY_SECONDS, error)
        self._failures[key] = failure
        return failure
