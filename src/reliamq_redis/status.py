"""Reports how far behind groups are, based on Redis' counts of the unfetched and unfinished entries of each stream."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

from reliamq.spi import GroupStatus, MemberStatus, TopicSpec
from reliamq_redis.audit.questions import together
from reliamq_redis.catalog.dead_letters import ORDER
from reliamq_redis.catalog.names import ShareKeys, TopicKeys, foreign_facts
from reliamq_redis.catalog.topics import groups_on, read_facts
from reliamq_redis.settings import Deployment, RedisSettings
from reliamq_redis.wire.errors import FAILURES
from reliamq_redis.wire.records import order_of, pairs_of, read_attempts
from reliamq_redis.wire.servers import Servers, failure, open_servers

__all__ = ["open_status"]

MOST_ENTRIES = 16
"""If Redis does not know how many entries a group has not fetched, at most this many are read to count them."""
PAGE, MOST_PAGES = 1_000, 10
"""At most this many pages of dead letters' names are read.  If there are more, the counts are estimated from them."""


@dataclass(frozen=True, slots=True)
class _Share:
    """Holds the status of one share.

    age: the age of the share's oldest unfinished entry, in seconds.  member: the name of the member that has the share.
    is_exact: False if `unfinished` is an estimate.
    """

    unfinished: int
    retrying: int
    age: float | None
    member: str | None
    is_exact: bool


class RedisStatus:
    """Reports how far behind groups are; see `reliamq.spi.StatusReader`."""

    def __init__(self, settings: RedisSettings, servers: Servers) -> None:
        self._settings, self._servers = settings, servers

    async def read(self, topics: Sequence[TopicSpec]) -> Sequence[GroupStatus]:
        """See `reliamq.spi.StatusReader.read`."""
        if self._settings.deployment is Deployment.SENTINEL:
            self._servers.forget()  # find the primary anew, because a former primary would still answer reads
        try:
            dead_letters, is_exact = await self._dead_letters()
            found = [
                await self._group(spec, group.name, dead_letters[spec.name, group.name], is_exact)
                for spec in topics
                for group in spec.groups
            ]
        except (*FAILURES, ValueError, KeyError) as error:
            raise failure(self._settings, "reading the status", error) from error
        return [status for status in found if status is not None]

    async def _ask(self, command: str, key: str, *arguments: object) -> Any:
        return await self._servers.call(key, command, key, *arguments)

    async def _now(self, key: str) -> float:
        """Return the Unix time on the server that holds a key.  The unit is milliseconds, as in entry ids."""
        seconds, microseconds = await self._servers.call(key, "TIME")
        return int(seconds) * 1000 + int(microseconds) / 1000

    async def _dead_letters(self) -> tuple[Counter[tuple[str, str]], bool]:
        """Return how many dead letters there are by topic and group, and whether all were counted."""
        total: int = await self._ask("ZCARD", ORDER)
        starts = range(0, total, max(PAGE, -(-total // MOST_PAGES)))
        names = [json.loads(name) for at in starts for name in await self._ask("ZRANGE", ORDER, at, at + PAGE - 1)]
        counts = Counter((topic, group) for topic, group, _ in names)
        if total <= PAGE * MOST_PAGES:
            return counts, True
        return Counter({name: round(count * total / len(names)) for name, count in counts.items()}), False

    async def _group(self, spec: TopicSpec, group: str, dead_letters: int, all_counted: bool) -> GroupStatus | None:
        topic, foreign = spec.name, spec.foreign is not None
        facts = await read_facts(self._servers, foreign_facts(topic) if foreign else topic)
        lanes = range(0 if facts is None else facts.lanes)
        found = await together(self._share(ShareKeys(topic, lane, group, foreign=foreign)) for lane in lanes)
        shares = {lane: share for lane, share in enumerate(found) if share is not None}
        if not shares:
            return None
        is_exact = all(one is not None and one.is_exact for one in found)
        inexact = {"unfinished": not is_exact, "oldest_seconds": None in found, "dead_letters": not all_counted}
        return GroupStatus(
            topic,
            group,
            unfinished=sum(one.unfinished for one in shares.values()),
            oldest_seconds=max((one.age for one in shares.values() if one.age is not None), default=None),
            retrying=sum(one.retrying for one in shares.values()),
            dead_letters=dead_letters,
            members=tuple(
                MemberStatus(name, tuple(lane for lane, one in shares.items() if one.member == name))
                for name in await self._members(topic, group)
            ),
            estimates=frozenset(name for name, is_so in inexact.items() if is_so),
        )

    async def _members(self, topic: str, group: str) -> Sequence[str]:
        key = TopicKeys(topic).members(group)
        return sorted(name.decode() for name in await self._ask("ZRANGEBYSCORE", key, await self._now(key), "+inf"))

    # --- one share -------------------------------------------------------------------------------------------------

    async def _share(self, keys: ShareKeys) -> _Share | None:
        """Return the status of one share; None if its stream does not exist or does not have the group."""
        info = (await groups_on(self._servers, keys.stream)).get(keys.consumers)
        if info is None:
            return None
        now, fetched = await self._now(keys.stream), info["last-delivered-id"].decode()
        following = await self._ids_after(keys.stream, fetched, 1)
        # Redis' own number can be wrong after a failover, until the group fetches again (redis/redis#12898)
        unread, is_exact = info.get("lag") if following else 0, True
        if unread is None:  # Redis reports no lag before version 7, nor until a group that began at the end catches up
            unread, is_exact = await self._count_after(keys.stream, fetched)
        since = await self._waiting_since(keys, following, now)
        away, due = await self._ask("ZCARD", keys.delayed), await self._ask("ZCOUNT", keys.delayed, "-inf", now)
        (member,) = await self._ask("HMGET", keys.state, "member")
        return _Share(
            unfinished=unread + info["pending"] + away,
            retrying=away - due + await self._retrying(keys, now),
            age=None if since is None else max(0.0, now - since) / 1000,
            member=member and member.decode(),
            is_exact=is_exact,
        )

    async def _waiting_since(self, keys: ShareKeys, following: Sequence[bytes], now: float) -> float | None:
        """Return the Unix time in milliseconds since which the share has had work waiting, or None if it has none.

        That is when the oldest unfinished entry was added or the first late retry became due, whichever is earlier.

        following: the id of the next entry that the group will fetch, if there is one.
        """
        pending = (await self._ask("XPENDING", keys.stream, keys.consumers))["min"]
        times = [float(order_of(name)[0]) for name in (pending, *following) if name]
        # Redis answers with a flat list or a list of pairs, depending on the version of the protocol
        if due := await self._ask("ZRANGEBYSCORE", keys.delayed, "-inf", now, "WITHSCORES", "LIMIT", 0, 1):
            times.append(float(due[1] if len(due) == 2 else due[0][1]))
        return min(times, default=None)

    async def _ids_after(self, stream: str, last: str, most: int) -> Sequence[bytes]:
        time, number = order_of(last)
        return [name for name, _ in await self._ask("XRANGE", stream, f"{time}-{number + 1}", "+", "COUNT", most)]

    async def _count_after(self, stream: str, last: str) -> tuple[int, bool]:
        """Return how many entries come after the id `last`, and whether that number is exact."""
        ids = await self._ids_after(stream, last, MOST_ENTRIES)
        if len(ids) < MOST_ENTRIES:
            return len(ids), True
        # The estimate assumes that the entries arrived at a constant rate
        info = pairs_of(await self._ask("XINFO STREAM", stream))
        first, newest = order_of(info["first-entry"][0])[0], order_of(info["last-generated-id"])[0]
        part = (newest - order_of(ids[0])[0] + 1) / (newest - first + 1)
        return max(MOST_ENTRIES, round(info["length"] * part)), False

    async def _retrying(self, keys: ShareKeys, now: float) -> int:
        """Return how many messages in the stream wait for a retry.  Their number is limited by a member's window."""
        waiting = 0
        for text in pairs_of(await self._ask("HGETALL", keys.attempts)).values():
            with suppress(ValueError):  # members also ignore a record that they cannot parse
                waiting += read_attempts(text.decode()).due * 1000 > now
        return waiting


@asynccontextmanager
async def open_status(settings: RedisSettings) -> AsyncIterator[RedisStatus]:
    """Open a status reader for the `with` block.  Raises the errors of `open_servers`."""
    async with open_servers(settings) as servers:
        yield RedisStatus(settings, servers)
