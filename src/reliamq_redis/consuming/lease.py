"""A consumer's lease on one partition, and the requests that only the lease holder may make.

Every fetch and write renews the lease and carries its fencing token. The server rejects a stale token, so a consumer
that has lost the partition changes nothing.

Tokens are timestamps. A failover can lose the most recent grants, and a counter would then issue a token that is
already in use.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from reliamq.parts.attempts import Attempts
from reliamq_redis.catalog.names import PartitionKeys
from reliamq_redis.consuming.window import Changes, Grant
from reliamq_redis.scripts import script
from reliamq_redis.wire.records import Fields, format_attempts, parse_attempts
from reliamq_redis.wire.servers import Servers

__all__ = ["NEW_ENTRIES", "Fetched", "PartitionLease", "PartitionLost"]

logger = logging.getLogger("reliamq.redis")

ACQUIRE = script("acquire")
FETCH = script("fetch")
WRITE = script("write")
NEW_ENTRIES = ">"


class PartitionLost(Exception):
    """Another consumer may own the partition, or a write was lost in a failover. This consumer must stop using it."""


class Fetched(NamedTuple):
    """The reply to a fetch.

    Attributes:
        position: The group's last delivered id before the fetch.
        next_retry_ms: The milliseconds until the next postponed retry is due, or -1 if there is none.
        has_more: Whether the fetch stopped at a limit.
    """

    position: str
    entries: list[tuple[bytes, Fields]]
    next_retry_ms: int
    has_more: bool


class PartitionLease:
    """Acquires, renews and releases the lease on a partition.

    Requests raise the errors of `Servers.call`. All but `acquire` also raise `PartitionLost`.

    Attributes:
        seconds: How long the lease lasts after each request.
    """

    def __init__(self, servers: Servers, keys: PartitionKeys, member: str, seconds: float, label: str) -> None:
        self.keys = keys
        self.seconds = seconds
        self.label = label
        self._servers = servers
        self._member = member
        self._token = 0
        self._expires_at = 0.0
        self._last_write = 0  # the highest write number that the server has confirmed

    @property
    def age(self) -> float:
        """The seconds since the lease was last renewed."""
        return time.monotonic() - (self._expires_at - self.seconds)

    def is_held(self) -> bool:
        """Return whether this consumer certainly still owns the partition."""
        # The consumer drops its messages on expiry, so a late reply must not revive the lease
        if time.monotonic() >= self._expires_at:
            self._token = 0
        return self._token != 0

    async def acquire(self) -> Grant | None:
        """Acquire the lease and return the partition's stored state, or None if another consumer holds it."""
        keys = [self.keys.stream, self.keys.state, self.keys.attempts]
        sent_at = time.monotonic()
        token, *rest = await self._servers.run(
            ACQUIRE, keys, [self.keys.consumer_group, self._member, self._milliseconds]
        )
        if not token:
            return None

        is_new, died, position, crash_watermark, attempts, now, retries_after = rest
        self._token = token
        self._expires_at = sent_at + self.seconds

        # The round trip makes the offset uncertain. With both bounds, a retry may be slightly late but never early.
        clock_offset = now / 1000 - time.monotonic(), now / 1000 - sent_at
        return Grant(
            bool(is_new),
            position.decode(),
            bool(died),
            crash_watermark.decode(),
            _attempts(attempts),
            clock_offset,
            retries_after.decode(),
        )

    async def fetch(self, start: str, count: int, size: int, *, poll: bool = False) -> Fetched:
        """Read new entries if `start` is `NEW_ENTRIES`, and otherwise pending ones after that id.

        Reading stops after `count` entries, or when they have reached `size` bytes. With `poll`, no entry is expected,
        so the request is pipelined with other small ones.
        """
        keys = [self.keys.stream, self.keys.state, self.keys.delayed, self.keys.waiting]
        arguments = [self.keys.consumer_group, self._token, self._milliseconds, self._last_write, start, count, size]
        sent_at = time.monotonic()

        # If the reply is lost, the entries are in the pending entries list
        reply = await self._servers.run(FETCH, keys, arguments, bulk=not poll)
        if reply is None:
            raise self._lost()

        self._expires_at = max(self._expires_at, sent_at + self.seconds)  # a later request may have overtaken this one
        position, entries, next_retry_ms, write_number, has_more = reply
        self._last_write = max(self._last_write, write_number)
        return Fetched(position.decode(), entries, int(next_retry_ms), bool(has_more))

    async def renew(self) -> None:
        """Renew the lease. Unlike a write, this does not declare the previous owner's crash as recorded."""
        await self.fetch(NEW_ENTRIES, 0, 0, poll=True)

    async def write(self, changes: Changes, *, release: bool = False) -> None:
        """Store changes, and renew the lease or `release` it."""
        keys = self.keys
        names = [keys.stream, keys.state, keys.attempts, keys.delayed, keys.waiting]
        milliseconds = 0 if release else self._milliseconds
        arguments = [keys.consumer_group, self._token, milliseconds, self._last_write, *_arguments(changes)]
        sent_at = time.monotonic()

        write_number = await self._servers.run(WRITE, names, arguments, bulk=bool(changes.postponed))
        if not write_number:
            raise self._lost()

        self._last_write = max(self._last_write, write_number)  # the reply to a later fetch may have arrived first
        self._expires_at = max(self._expires_at, sent_at + self.seconds)

    def _lost(self) -> PartitionLost:
        self._token = 0
        return PartitionLost(f"{self.label} is now owned by another consumer, or a write to it was lost in a failover")

    @property
    def _milliseconds(self) -> int:
        return int(self.seconds * 1000)


def _arguments(changes: Changes) -> Sequence[Any]:
    """Encode changes as the lists that `write.lua` expects."""
    attempts = [part for entry_id, state in changes.attempts.items() for part in (entry_id, format_attempts(state))]
    postponed = [
        part for entry_id, delay, fields in changes.postponed for part in (entry_id, delay, len(fields), *fields)
    ]
    return [
        *(len(changes.acknowledged), *changes.acknowledged),
        *(len(changes.cleared), *changes.cleared),
        *(len(changes.attempts), *attempts),
        *postponed,
    ]


def _attempts(reply: Sequence[bytes]) -> dict[str, Attempts]:
    attempts: dict[str, Attempts] = {}
    for entry_id, text in zip(reply[::2], reply[1::2], strict=True):
        try:
            attempts[entry_id.decode()] = parse_attempts(text.decode())
        except ValueError as error:
            logger.error("entry %s: the stored attempts cannot be read: %s", entry_id.decode(), error)
    return attempts
