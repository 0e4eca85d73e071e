"""Stores the metadata that services share in one hash; see `reliamq.spi.Metadata`.

Reading needs only `HGETALL`, which every ACL user of reliamq has. All requests use one connection.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from reliamq.spi import BrokerUnavailable, Durability, MetadataEntry
from reliamq_redis.catalog.identity import required_replicas
from reliamq_redis.catalog.names import METADATA
from reliamq_redis.scripts import script
from reliamq_redis.settings import Deployment, RedisSettings
from reliamq_redis.wire.connections import RequestInDoubt
from reliamq_redis.wire.errors import CLIENT_ERRORS
from reliamq_redis.wire.pool import WritePool, open_lazy_pool
from reliamq_redis.wire.records import pairs_of
from reliamq_redis.wire.servers import translate_error

__all__ = ["RedisMetadata", "open_metadata"]

WRITE = script("write_metadata")
VALUE = "value:"
REVISION = "revision:"


class RedisMetadata:
    """See `reliamq.spi.Metadata`."""

    def __init__(self, settings: RedisSettings, pool: WritePool, durability: Durability) -> None:
        self._settings = settings
        self._pool = pool
        self._durability = durability

    async def read(self) -> Mapping[str, MetadataEntry]:
        async with self._operation("reading the metadata"):
            fields = await self._read_from_primary()
            names = [field.removeprefix(VALUE) for field in fields if field.startswith(VALUE)]
            return {name: MetadataEntry(fields[VALUE + name], int(fields[REVISION + name])) for name in names}

    async def write(self, name: str, value: bytes, *, revision: int) -> bool:
        return await self._change(name, revision, value)

    async def delete(self, name: str) -> None:
        await self._change(name)

    async def _read_from_primary(self) -> Mapping[str, bytes]:
        async with self._pool.lend(await self._pool.servers.locate(METADATA), None) as connection:
            # A demoted primary still answers reads. HELLO reports the role and needs no permission.
            fields, server = await connection.execute_many([("HGETALL", METADATA), ("HELLO",)])
            if isinstance(fields, Exception):
                raise fields

            if not isinstance(server, Exception) and pairs_of(server).get("role") == b"replica":
                await connection.close()  # its host name may resolve to the new primary
                raise BrokerUnavailable(self._settings.url, "reading the metadata: the server is a replica")
        return pairs_of(fields)

    async def _change(self, *arguments: object) -> bool:
        async with self._operation("writing the metadata"):
            replicas = await required_replicas(self._pool, self._settings, METADATA, self._durability)
            (stored,) = await self._pool.run_durably(WRITE, [([METADATA], arguments)], replicas, "the metadata")
            return bool(stored)

    @asynccontextmanager
    async def _operation(self, name: str) -> AsyncIterator[None]:
        if self._settings.deployment is Deployment.SENTINEL:
            self._pool.servers.invalidate()  # an isolated primary does not know that it has been replaced

        try:
            yield
        except (*CLIENT_ERRORS, BrokerUnavailable, RequestInDoubt, ValueError, KeyError) as error:
            self._pool.servers.invalidate()
            raise translate_error(self._settings, name, error) from error


@asynccontextmanager
async def open_metadata(
    settings: RedisSettings, durability: Durability = Durability.REPLICATED
) -> AsyncIterator[RedisMetadata]:
    """Open the metadata. The first call connects, and in a Cluster only to the shard that has it."""
    async with open_lazy_pool(settings) as pool:
        yield RedisMetadata(settings, pool, durability)
