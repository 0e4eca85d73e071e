"""Stores a random value that identifies a Redis database; see `reliamq.spi.KnowsIdentity`.

The server's own run id and replication id change with a restart or a failover. Once the value is durable, it is marked
as confirmed. From then on, reading it needs neither a write permission nor a replica.
"""

from __future__ import annotations

import uuid

from redis.exceptions import ResponseError

from reliamq.spi import BrokerUnavailable, Durability
from reliamq_redis.catalog.names import IDENTITY
from reliamq_redis.scripts import script
from reliamq_redis.settings import Deployment, RedisSettings
from reliamq_redis.wire.connections import RequestInDoubt
from reliamq_redis.wire.errors import CLIENT_ERRORS
from reliamq_redis.wire.maintenance import borrow_pool
from reliamq_redis.wire.pool import WritePool
from reliamq_redis.wire.records import pairs_of
from reliamq_redis.wire.servers import translate_error

__all__ = ["read_identity", "required_replicas"]

STORE = script("identity")


async def read_identity(settings: RedisSettings, durability: Durability = Durability.REPLICATED) -> str:
    """See `reliamq.spi.KnowsIdentity.read_identity`."""
    async with borrow_pool(settings) as pool:
        try:
            fields = pairs_of(await pool.servers.call(IDENTITY, "HGETALL", IDENTITY))
            identity: bytes = fields.get("id", b"")
            if identity != fields.get("confirmed"):
                identity = await _store(pool, settings, durability)
        except (*CLIENT_ERRORS, BrokerUnavailable, RequestInDoubt) as error:
            raise translate_error(settings, "reading the broker's identity", error) from error

    return identity.decode()


async def _store(pool: WritePool, settings: RedisSettings, durability: Durability) -> bytes:
    replicas = await required_replicas(pool, settings, IDENTITY, durability)
    calls = [([IDENTITY], [str(uuid.uuid4())])]
    (identity,) = await pool.run_durably(STORE, calls, replicas, "the broker's identity")

    await pool.servers.call(IDENTITY, "HSET", IDENTITY, "confirmed", identity)
    return bytes(identity)


async def required_replicas(pool: WritePool, settings: RedisSettings, key: str, durability: Durability) -> int | None:
    """Return `RedisSettings.waits_for` for a durability, or for a lower one if the key's primary offers no more."""
    replicas = settings.waits_for(durability)
    if replicas is None:
        return None

    async with pool.lend(await pool.servers.locate(key), None) as connection:
        (reply,) = await connection.execute_many([("INFO",)])
    if isinstance(reply, ResponseError):  # the command is denied or disabled, so nothing justifies a lower durability
        return replicas

    info = reply.splitlines()
    if b"aof_enabled:0" in info:
        return None

    # The replication backlog outlasts a replica that is down
    is_single = settings.deployment is Deployment.STANDALONE and b"repl_backlog_active:0" in info
    return 0 if is_single else replicas
