"""Opens the lease store and the locks, after checking that the servers keep them durably."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from datetime import timedelta

from reliamq.parts.rules import Audit
from reliamq.spi import Durability, DurabilityError, Metadata, Severity
from reliamq_redis.audit.audit import audit_servers
from reliamq_redis.audit.hosted import statements_of
from reliamq_redis.audit.inspector import Inspector
from reliamq_redis.audit.rules import fix_placeholders
from reliamq_redis.catalog.metadata import open_metadata
from reliamq_redis.leases.client import LeaseClient
from reliamq_redis.leases.lock import RedisLock
from reliamq_redis.leases.store import RedisLeaseStore
from reliamq_redis.settings import read_settings
from reliamq_redis.wire.errors import CLIENT_ERRORS
from reliamq_redis.wire.pool import open_write_pool
from reliamq_redis.wire.servers import Servers, translate_error

__all__ = ["RedisLeases"]

logger = logging.getLogger("reliamq.redis")

SERVER_KIND = "leases on server"
PERMISSION_PROBES = ("EVAL return 0", "EVALSHA 0 0", "TIME", "HMGET _ a", "HSET _ a b c", "HDEL _ a", "PEXPIRE _ 1")
LOCK_RETENTION = timedelta(days=14)
"""How long a lock's key outlives its last lease. Fencing tokens still increase afterwards, as they follow the clock."""


class RedisLeases:
    """The `reliamq.spi.Leases` of the Redis backend.

    Args:
        url: The URL of the servers.
        settings: The backend's configuration section.
        durability: With `replicated`, the configured number of `replicas` must acknowledge a lease. With `fsynced`,
            the primary must have fsynced it. With `development`, the primary's memory is enough.

    Attributes:
        statements: What the operator has stated in the URL, for `reliamq audit`.
    """

    def __init__(self, url: str, settings: Mapping[str, object], durability: Durability) -> None:
        self._settings = read_settings(url, settings)
        self._durability = durability
        self.statements = statements_of(self._settings, SERVER_KIND)

    def __repr__(self) -> str:
        return f"<RedisLeases {self._settings.url}>"

    @asynccontextmanager
    async def idempotency_store(self, *, remember: timedelta) -> AsyncIterator[RedisLeaseStore]:
        """Open the lease store; see `reliamq.spi.Leases.idempotency_store`."""
        async with self._open_client(remember) as client:
            yield RedisLeaseStore(client)

    @asynccontextmanager
    async def lock(self) -> AsyncIterator[RedisLock]:
        """Open the distributed locks; see `reliamq.spi.Leases.lock`."""
        async with self._open_client(LOCK_RETENTION) as client:
            yield RedisLock(client)

    def metadata(self) -> AbstractAsyncContextManager[Metadata]:
        """Open the metadata, which has the server's environment. A broker on the same server shares it."""
        return open_metadata(self._settings, self._durability)

    @asynccontextmanager
    async def _open_client(self, remember: timedelta) -> AsyncIterator[LeaseClient]:
        async with open_write_pool(self._settings, PERMISSION_PROBES) as pool:
            await self._check(pool.servers)
            yield LeaseClient(self._settings, pool, self._durability, remember=remember)

    async def _check(self, servers: Servers) -> None:
        """Audit the servers, and log the findings that do not prevent startup.

        Raises:
            DurabilityError: A server can lose leases, and the required durability is above `development`.
            BrokerUnavailable: A server cannot be reached.
            ConfigurationError: A server cannot be queried, and retrying cannot help.
        """
        # The broker's audit is not enough, because leases can be on different servers than messages
        audit = Audit(self._durability, **fix_placeholders(self._settings))
        try:
            primaries = await servers.primaries()
            await audit_servers(audit, Inspector(servers), self._settings, primaries, kind=SERVER_KIND)
        except CLIENT_ERRORS as error:
            raise translate_error(self._settings, "auditing the lease servers", error) from error

        # Leases have a TTL, so the volatile-* policies evict them too
        losing = [
            finding
            for finding in audit.findings
            if finding.severity is Severity.LOSES or finding.found.startswith("volatile-")
        ]
        if losing and self._durability > Durability.DEVELOPMENT:
            raise DurabilityError(losing)

        for finding in audit.findings:
            if finding.severity is Severity.ACCEPTED:
                logger.info("%s: %s", finding.severity, finding)
            elif finding.severity is not Severity.NOTE or finding in losing:
                logger.warning("%s: %s", finding.severity, finding)
