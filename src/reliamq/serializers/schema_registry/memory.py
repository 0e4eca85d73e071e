"""The schema registry of the test harness."""

from __future__ import annotations

from collections.abc import Sequence

from pydantic import PrivateAttr

from reliamq.serializers.schema_registry.contract import Schema, UnknownSchema
from reliamq.serializers.schema_registry.limits import check_limits
from reliamq.settings import RegistrySettings

__all__ = ["MemoryRegistry", "MemoryRegistrySettings"]


class MemoryRegistry:
    """A `Registry` that registers each schema when it is first looked up, and has no compatibility rules."""

    def __init__(self) -> None:
        self._ids: dict[Schema, int] = {}
        self._schemas: dict[int, Schema] = {}

    async def schema(self, schema_id: int, subjects: Sequence[str] = ()) -> Schema:
        if schema_id not in self._schemas:
            raise UnknownSchema(f"the test harness's registry has no schema with id {schema_id}")
        return self._schemas[schema_id]

    async def latest_text(self, subject: str) -> str | None:
        return None

    async def find_id(self, subject: str, schema: Schema) -> int | None:
        return await self.register(subject, schema)

    async def register(self, subject: str, schema: Schema) -> int:
        check_limits(subject, schema)
        schema_id = self._ids.setdefault(schema, len(self._ids) + 1)
        self._schemas[schema_id] = schema
        return schema_id

    async def incompatibilities(self, subject: str, schema: Schema) -> Sequence[str]:
        return ()


class MemoryRegistrySettings(RegistrySettings):
    """Replaces the section `registry`. All applications with the same instance share one empty `MemoryRegistry`."""

    url: str | None = "memory://"
    _registry: MemoryRegistry = PrivateAttr(default_factory=MemoryRegistry)

    @property
    def registry(self) -> MemoryRegistry:
        """The registry that `open_registry` returns for these settings."""
        return self._registry
