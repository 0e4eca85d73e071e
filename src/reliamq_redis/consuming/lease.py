"""A member's lease of one share on the server, and the requests that only the member with the lease may make.

Fetching and writing renew the lease and carry its token.  A member that has lost the share changes nothing, because
the share has another token by then.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from typing import Any

from reliamq.parts.attempts import Attempts
from reliamq_redis.catalog.names import ShareKeys
from reliamq_redis.consuming.window import Changes, Grant
from reliamq_redis.scripts import script
from reliamq_redis.wire.records import Fields, read_attempts, text_of
from reliamq_redis.wire.servers import Servers

__all__ = ["NEW", "ShareLease", "ShareLost"]

logger = logging.getLogger("reliamq.redis")
ACQUIRE, FETCH, WRITE = script("acquire"), script("fetch"), script("write")
NEW = ">"


class ShareLost(Exception):
    """Raised when another member may have the share, or a failover forgot a write.  This member must stop using it."""


class ShareLease:
    """Takes, renews and gives back a share for one member.  seconds: how long the lease lasts after each request.

    Methods that ask the server raise BrokerUnavailable and redis-py's errors; fetching and writing also ShareLost.
    """

    def __init__(self, servers: Servers, keys: ShareKeys, member: str, seconds: float, label: str) -> None:
        self.keys, self.seconds, self.label = keys, seconds, label
        self._servers, self._member = servers, member
        self._token, self._ends = 0, 0.0
        self._written = 0  # the number of the last write that the server has confirmed

    def is_sure(self) -> bool:
        """Return whether it is certain that no other member has the share."""
        if time.monotonic() >= self._ends:  # the member drops its work then, so a late answer must not renew the lease
            self._token = 0
        return self._token != 0

    async def take(self) -> Grant | None:
        """Take the share, and return what the server knows of it.  None: another member has the share."""
        keys = [self.keys.stream, self.keys.state, self.keys.attempts]
        asked = time.monotonic()
        token, *rest = await self._servers.run(ACQUIRE, keys, [self.keys.consumers, self._member, self._milliseconds])
        if not token:
            return None
        is_new, died, position, suspect, attempts, now = rest
        self._token, self._ends = token, asked + self.seconds
        # The answer took some time.  With these limits a retry may come a little late, but never early
        ahead = now / 1000 - time.monotonic(), now / 1000 - asked
        return Grant(bool(is_new), position.decode(), bool(died), suspect.decode(), _attempts(attempts), ahead)

    async def fetch(self, start: str, count: int) -> tuple[str, list[tuple[bytes, Fields]], int]:
        """Fetch up to `count` entries: new ones if `start` is NEW, else unfinished ones after the entry `start`.

        Returns the last entry fetched before this call, the entries, and the milliseconds to the next retry that waits
        outside the stream, or -1.
        """
        keys = [self.keys.stream, self.keys.state, self.keys.delayed, self.keys.waiting]
        arguments = [self.keys.consumers, self._token, self._milliseconds, self._written, start, count]
        asked = time.monotonic()
        # If the answer is lost, the entries are among the unfinished ones
        answer = await self._servers.run(FETCH, keys, arguments)
        if answer is None:
            raise self._lost()
        self._ends = asked + self.seconds
        position, entries, left, written = answer
        self._written = max(self._written, written)
        return position.decode(), entries, int(left)

    async def hear_of_new(self, position: str, seconds: float) -> None:
        """Wait up to `seconds` until the stream has an entry after `position`, without fetching it."""
        stream = self.keys.stream
        command = ("XREAD", "COUNT", 1, "BLOCK", int(seconds * 1000) + 1, "STREAMS", stream, position)
        await self._servers.call(stream, *command, wait=seconds)

    async def write(self, changes: Changes, *, last: bool = False) -> None:
        """Write changes to the server.  last: also give the share back."""
        keys = self.keys
        names = [keys.stream, keys.state, keys.attempts, keys.delayed, keys.waiting]
        milliseconds = 0 if last else self._milliseconds
        arguments = [keys.consumers, self._token, milliseconds, self._written, *_arguments(changes)]
        asked = time.monotonic()
        written = await self._servers.run(WRITE, names, arguments)
        if not written:
            raise self._lost()
        self._written = max(self._written, written)  # the answer to a later fetch may have come first
        self._ends = asked + self.seconds

    def _lost(self) -> ShareLost:
        self._token = 0
        return ShareLost(f"{self.label} is another member's by now, or a failover forgot what was written of it")

    @property
    def _milliseconds(self) -> int:
        return int(self.seconds * 1000)


def _arguments(changes: Changes) -> Sequence[Any]:
    """Return the changes as the lists that the script `write.lua` takes."""
    attempts = [part for name, one in changes.attempts.items() for part in (name, text_of(one))]
    away = [part for name, delay, fields in changes.away for part in (name, delay, len(fields), *fields)]
    return [
        *(len(changes.finished), *changes.finished),
        *(len(changes.forgotten), *changes.forgotten),
        *(len(changes.attempts), *attempts),
        *away,
    ]


def _attempts(answer: Sequence[bytes]) -> dict[str, Attempts]:
    known: dict[str, Attempts] = {}
    for name, text in zip(answer[::2], answer[1::2], strict=True):
        try:
            known[name.decode()] = read_attempts(text.decode())
        except ValueError as error:
            logger.error("entry %s: the stored attempts cannot be read: %s", name.decode(), error)
    return known
