"""Opens the leases and locks that are kept on the Redis servers of a URL."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from datetime import timedelta

from reliamq.parts.rules import Audit
from reliamq.spi import Durability, DurabilityError, Severity
from reliamq_redis.audit.audit import audit_servers
from reliamq_redis.audit.questions import Questions
from reliamq_redis.audit.rules import words_of
from reliamq_redis.leases.lock import RedisLock
from reliamq_redis.leases.steps import LeaseSteps
from reliamq_redis.leases.store import RedisLeaseStore
from reliamq_redis.settings import read_settings
from reliamq_redis.wire.errors import FAILURES
from reliamq_redis.wire.pipe import open_pipes
from reliamq_redis.wire.servers import Servers, failure

__all__ = ["RedisLeases"]

logger = logging.getLogger("reliamq.redis")
RIGHTS = ("EVAL return 0", "EVALSHA 0 0", "TIME", "HMGET _ a", "HSET _ a b c", "HDEL _ a", "PEXPIRE _ 1")
LOCKS_REMEMBERED = timedelta(days=14)
"""How long a server remembers a lock after its last lease.  Its tokens grow after that, too, because time does."""


class RedisLeases:
    """The `reliamq.spi.Leases` that keeps leases and locks on Redis or Valkey.

    durability: what a lease must survive.  `replicated`: as many replicas have it as the setting `replicas` says;
    `fsynced`: it is on the primary's disk; `development`: it is in the primary's memory.
    """

    def __init__(self, url: str, settings: Mapping[str, object], durability: Durability) -> None:
        self._settings, self._durability = read_settings(url, settings), durability

    def __repr__(self) -> str:
        return f"<RedisLeases {self._settings.url}>"

    @asynccontextmanager
    async def idempotency_store(self, *, remember: timedelta) -> AsyncIterator[RedisLeaseStore]:
        """Open the store of leases; see `reliamq.spi.Leases.idempotency_store`."""
        async with self._steps(remember) as steps:
            yield RedisLeaseStore(steps)

    @asynccontextmanager
    async def lock(self) -> AsyncIterator[RedisLock]:
        """Open the distributed locks; see `reliamq.spi.Leases.lock`."""
        async with self._steps(LOCKS_REMEMBERED) as steps:
            yield RedisLock(steps)

    @asynccontextmanager
    async def _steps(self, remember: timedelta) -> AsyncIterator[LeaseSteps]:
        async with open_pipes(self._settings, RIGHTS) as pipes:
            await self._check(pipes.servers)
            yield LeaseSteps(self._settings, pipes, self._durability, remember=remember)

    async def _check(self, servers: Servers) -> None:
        """Refuse servers that would lose leases, unless `durability` is development, and log smaller faults.
        Raises DurabilityError, and BrokerUnavailable or ConfigurationError if a server cannot be asked.
        """
        # The audit of the broker may not see these servers, because leases can be kept on others than messages
        audit = Audit(self._durability, **words_of(self._settings))
        try:
            holders = await servers.holders()
            await audit_servers(audit, Questions(servers, self._settings), holders, kind="leases on server")
        except FAILURES as error:
            raise failure(self._settings, "looking at what keeps leases", error) from error
        # Leases expire, and so a server with a policy of volatile keys evicts them
        losing = [one for one in audit.findings if one.severity is Severity.LOSES or one.found.startswith("volatile-")]
        if losing and self._durability > Durability.DEVELOPMENT:
            raise DurabilityError(losing)
        for finding in audit.findings:
            if finding.severity is not Severity.NOTE or finding in losing:
                logger.warning("%s: %s", finding.severity, finding)
