"""Reports consumer lag, from each stream's unread entries and pending entries list."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

from reliamq.runtime.tasks import gather_all
from reliamq.spi import GroupStatus, MemberStatus, TopicSpec
from reliamq_redis.catalog.dead_letters import DEAD_LETTER_INDEX
from reliamq_redis.catalog.names import PartitionKeys, TopicKeys, external_config_name
from reliamq_redis.catalog.topics import read_config, read_stream_groups
from reliamq_redis.settings import Deployment, RedisSettings
from reliamq_redis.wire.errors import CLIENT_ERRORS
from reliamq_redis.wire.maintenance import borrow_servers
from reliamq_redis.wire.pipelining import map_pipelined
from reliamq_redis.wire.records import order_of, pairs_of, parse_attempts
from reliamq_redis.wire.servers import Servers, translate_error

__all__ = ["open_status"]

MAX_COUNTED_ENTRIES = 16
"""If Redis does not report a group's lag, up to this many entries are counted. A larger lag is estimated."""
PAGE_SIZE = 1_000
MAX_PAGES = 10
"""At most this many pages of the dead-letter index are read. Beyond that, counts are extrapolated from a sample."""


@dataclass(frozen=True, slots=True)
class _PartitionStatus:
    """The status of one partition.

    Attributes:
        age: The age of the oldest unacknowledged entry, in seconds.
        member: The name of the consumer that owns the partition.
        is_exact: False if `unfinished` is an estimate.
    """

    unfinished: int
    retrying: int
    age: float | None
    member: str | None
    is_exact: bool


class RedisStatus:
    """The `reliamq.spi.StatusReader` of the Redis backend."""

    def __init__(self, settings: RedisSettings, servers: Servers) -> None:
        self._settings = settings
        self._servers = servers

    async def read(self, topics: Sequence[TopicSpec]) -> Sequence[GroupStatus]:
        """See `reliamq.spi.StatusReader.read`."""
        if self._settings.deployment is Deployment.SENTINEL:
            self._servers.invalidate()  # a deposed primary would still answer reads

        try:
            dead_letters, is_exact = await self._dead_letters()
            found = await map_pipelined(
                lambda pair: self._group(*pair, dead_letters, is_exact),
                [(spec, group.name) for spec in topics for group in spec.groups],
                reads_entries=True,
            )
        except (*CLIENT_ERRORS, ValueError, KeyError) as error:
            raise translate_error(self._settings, "reading the status", error) from error
        return [status for status in found if status is not None]

    async def _call(self, command: str, key: str, *arguments: object) -> Any:
        return await self._servers.call(key, command, key, *arguments)

    async def _now(self, key: str) -> float:
        """Return the Unix time on a key's primary, in milliseconds as in entry ids."""
        seconds, microseconds = await self._servers.call(key, "TIME")
        return int(seconds) * 1000 + int(microseconds) / 1000

    async def _dead_letters(self) -> tuple[Counter[tuple[str, str]], bool]:
        """Return the number of dead letters by topic and group, and whether the counts are exact."""
        total: int = await self._call("ZCARD", DEAD_LETTER_INDEX)
        starts = range(0, total, max(PAGE_SIZE, -(-total // MAX_PAGES)))
        names = [
            json.loads(name)
            for start in starts
            for name in await self._call("ZRANGE", DEAD_LETTER_INDEX, start, start + PAGE_SIZE - 1)
        ]

        counts = Counter((topic, group) for topic, group, _ in names)
        if total <= PAGE_SIZE * MAX_PAGES:
            return counts, True
        return Counter({name: round(count * total / len(names)) for name, count in counts.items()}), False

    async def _group(
        self, spec: TopicSpec, group: str, counts: Counter[tuple[str, str]], all_counted: bool
    ) -> GroupStatus | None:
        topic = spec.name
        dead_letters = counts[topic, group]
        external = spec.foreign is not None
        config = await read_config(self._servers, external_config_name(topic) if external else topic)

        numbers = range(0 if config is None else config.partition_count)
        found = await gather_all(
            self._partition(PartitionKeys(topic, number, group, is_external=external)) for number in numbers
        )
        partitions = {number: partition for number, partition in enumerate(found) if partition is not None}
        if not partitions:
            return None

        is_exact = all(partition is not None and partition.is_exact for partition in found)
        inexact = {"unfinished": not is_exact, "oldest_seconds": None in found, "dead_letters": not all_counted}
        return GroupStatus(
            topic,
            group,
            unfinished=sum(partition.unfinished for partition in partitions.values()),
            oldest_seconds=max(
                (partition.age for partition in partitions.values() if partition.age is not None), default=None
            ),
            retrying=sum(partition.retrying for partition in partitions.values()),
            dead_letters=dead_letters if dead_letters or all_counted else None,  # a sample cannot show there are none
            members=tuple(
                MemberStatus(
                    name, tuple(number for number, partition in partitions.items() if partition.member == name)
                )
                for name in await self._members(topic, group)
            ),
            estimates=frozenset(name for name, is_estimate in inexact.items() if is_estimate),
        )

    async def _members(self, topic: str, group: str) -> Sequence[str]:
        key = TopicKeys(topic).members(group)
        return sorted(name.decode() for name in await self._call("ZRANGEBYSCORE", key, await self._now(key), "+inf"))

    # --- one partition ---------------------------------------------------------------------------------------------

    async def _partition(self, keys: PartitionKeys) -> _PartitionStatus | None:
        """Return the status of one partition, or None if its stream or consumer group does not exist."""
        info = (await read_stream_groups(self._servers, keys.stream)).get(keys.consumer_group)
        if info is None:
            return None

        # A due retry moves into the stream, so it is looked for outside the stream first
        postponed = await self._call("ZCARD", keys.delayed)
        last_delivered = info["last-delivered-id"].decode()
        next_ids = await self._ids_after(keys.stream, last_delivered, 1)

        (owner,) = await self._call("HMGET", keys.state, "member")
        member = owner and owner.decode()
        if not (next_ids or postponed or info["pending"]):
            return _PartitionStatus(unfinished=0, retrying=0, age=None, member=member, is_exact=True)

        # The reported lag can be wrong after a failover, until the group reads again (redis/redis#12898)
        unread = info.get("lag") if next_ids else 0
        is_exact = True
        if unread is None:  # Redis reports no lag before version 7, nor until a group that began at the end catches up
            unread, is_exact = await self._count_after(keys.stream, last_delivered)

        now = await self._now(keys.stream)
        since = await self._waiting_since(keys, next_ids, now)
        due = await self._call("ZCOUNT", keys.delayed, "-inf", now)

        return _PartitionStatus(
            unfinished=unread + info["pending"] + postponed,
            retrying=max(0, postponed - due) + await self._retrying(keys, now),
            age=None if since is None else max(0.0, now - since) / 1000,
            member=member,
            is_exact=is_exact,
        )

    async def _waiting_since(self, keys: PartitionKeys, next_ids: Sequence[bytes], now: float) -> float | None:
        """Return the Unix time in milliseconds since which the partition has had a backlog, or None if it has none.

        That is when the oldest unacknowledged entry was added or the first postponed retry became due, whichever is
        earlier. `next_ids` holds the id of the first unread entry, if there is one.
        """
        pending = (await self._call("XPENDING", keys.stream, keys.consumer_group))["min"]
        times = [float(order_of(entry_id)[0]) for entry_id in (pending, *next_ids) if entry_id]

        # RESP2 returns a flat array, and RESP3 a list of pairs
        if due := await self._call("ZRANGEBYSCORE", keys.delayed, "-inf", now, "WITHSCORES", "LIMIT", 0, 1):
            times.append(float(due[1] if len(due) == 2 else due[0][1]))
        return min(times, default=None)

    async def _ids_after(self, stream: str, last: str, limit: int) -> Sequence[bytes]:
        time, number = order_of(last)
        entries = await self._call("XRANGE", stream, f"{time}-{number + 1}", "+", "COUNT", limit)
        return [entry_id for entry_id, _ in entries]

    async def _count_after(self, stream: str, last: str) -> tuple[int, bool]:
        """Return how many entries come after the id `last`, and whether that number is exact."""
        ids = await self._ids_after(stream, last, MAX_COUNTED_ENTRIES)
        if len(ids) < MAX_COUNTED_ENTRIES:
            return len(ids), True

        # The estimate assumes that the entries arrived at a constant rate
        info = pairs_of(await self._call("XINFO STREAM", stream))
        first = order_of(info["first-entry"][0])[0]
        newest = order_of(info["last-generated-id"])[0]
        fraction = (newest - order_of(ids[0])[0] + 1) / (newest - first + 1)
        return max(MAX_COUNTED_ENTRIES, round(info["length"] * fraction)), False

    async def _retrying(self, keys: PartitionKeys, now: float) -> int:
        """Count the pending entries that wait for a retry. The consumer's prefetch limit bounds their number."""
        waiting = 0
        for text in pairs_of(await self._call("HGETALL", keys.attempts)).values():
            with suppress(ValueError):  # consumers also ignore attempt state that they cannot parse
                waiting += parse_attempts(text.decode()).due * 1000 > now
        return waiting


@asynccontextmanager
async def open_status(settings: RedisSettings) -> AsyncIterator[RedisStatus]:
    """Open a status reader. Raises the errors of `open_servers`."""
    async with borrow_servers(settings) as servers:
        yield RedisStatus(settings, servers)
