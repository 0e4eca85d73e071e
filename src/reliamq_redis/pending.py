"""Lists the messages that a group has not finished; see `reliamq.spi.pending`.

A long retry moves from the pending entries list to a hash, and from there to the end of the stream. Reading the
group's position, the list, the hash and the stream in this order therefore misses no message. Only the commands of
`reliamq status` are used.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from reliamq.parts.attempts import NONE, Attempts
from reliamq.parts.paging import pages_of
from reliamq.parts.pending import MAX_LISTED_MESSAGES, Listing, NewListing, TopicGroup
from reliamq.spi import PendingListing
from reliamq_redis.catalog.names import PartitionKeys
from reliamq_redis.catalog.topics import read_config, read_stream_groups
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.errors import CLIENT_ERRORS
from reliamq_redis.wire.maintenance import borrow_servers
from reliamq_redis.wire.records import Fields, attempts_in, internal_fields, order_of, pairs_of, parse_attempts
from reliamq_redis.wire.servers import Servers, translate_error

__all__ = ["list_pending"]

PAGE_SIZE = 50
"""Small, because Redis returns whole entries, and each may be large."""

# The MessagePack types that Lua's cmsgpack uses for an array of strings, and the size of the length that follows each
LENGTH_BYTES = {0xD9: 1, 0xDA: 2, 0xDB: 4, 0xDC: 2, 0xDD: 4}
FIXED_ARRAY = 0x90
FIXED_STRING = 0xA0


async def list_pending(
    settings: RedisSettings, groups: Sequence[TopicGroup], new_listing: NewListing = Listing
) -> Mapping[TopicGroup, PendingListing]:
    """See `reliamq.spi.ListsPending.list_pending`."""
    async with borrow_servers(settings) as servers:
        try:
            found = {
                (topic, group): await _GroupLister(servers, topic, group, new_listing()).read()
                for topic, group in groups
            }
        except (*CLIENT_ERRORS, ValueError, KeyError) as error:
            raise translate_error(settings, "listing the pending messages", error) from error

    return {key: listing for key, listing in found.items() if listing is not None}


class _GroupLister:
    def __init__(self, servers: Servers, topic: str, group: str, listing: PendingListing) -> None:
        self._servers = servers
        self._topic = topic
        self._group = group
        self._listing = listing

    async def read(self) -> PendingListing | None:
        """Return the group's listing, or None if the group is not declared."""
        config = await read_config(self._servers, self._topic)
        numbers = range(0 if config is None else config.partition_count)
        partitions = [PartitionKeys(self._topic, number, self._group) for number in numbers]

        infos = [(await read_stream_groups(self._servers, keys.stream)).get(self._group, {}) for keys in partitions]
        if not any(infos):
            return None

        # The lag may be unknown or wrong, so it only avoids reading a backlog that is too long anyway
        if self._listing.may_read(sum((info.get("lag") or 0) + info.get("pending", 0) for info in infos)):
            for keys, info in zip(partitions, infos, strict=True):
                if info.get("pending"):
                    await self._add_delivered(keys)
                await self._add_postponed(keys)
                await self._add_unread(keys, info.get("last-delivered-id", b"0-0"))  # a lost group starts again at 0
        return self._listing

    async def _call(self, command: str, key: str, *arguments: object) -> Any:
        """Return the raw reply, which has the same form with RESP2 and RESP3, except for maps."""
        primary = await self._servers.primary_for(key)
        return await self._servers.submit(primary, command, key, *arguments)

    async def _server_time(self, keys: PartitionKeys) -> float:
        """Return the Unix time on the partition's primary, by whose clock its retries are due."""
        seconds, microseconds = await self._servers.call(keys.stream, "TIME")
        return float(seconds + microseconds / 1_000_000)

    def _may_read_all(self, reply: Sequence[object]) -> bool:
        """Return whether a reply was not truncated, and the listing allows reading all entries that it names."""
        if len(reply) <= MAX_LISTED_MESSAGES:
            return self._listing.may_read(len(reply))

        self._listing.unlisted += len(reply)
        return False

    async def _add_delivered(self, keys: PartitionKeys) -> None:
        rows = await self._call("XPENDING", keys.stream, keys.consumer_group, "-", "+", MAX_LISTED_MESSAGES + 1)
        if not self._may_read_all(rows):
            return

        attempts = pairs_of(await self._call("HGETALL", keys.attempts))
        now = await self._server_time(keys)
        remaining = {entry_id: order_of(entry_id) for entry_id, *_ in rows}
        while remaining and self._listing.may_read():
            first = next(iter(remaining))
            last = next(reversed(remaining))
            entries = await self._call("XRANGE", keys.stream, first, last, "COUNT", PAGE_SIZE)
            if not entries:  # they were deleted
                return

            for entry_id, fields in entries:
                if entry_id in remaining:
                    stored = _parse_stored(attempts.get(entry_id.decode()))
                    is_deferred = stored.gave_way and not stored.begun and stored.due > now
                    self._add_entry(fields, has_failed=stored.failures > 0, is_deferred=is_deferred)
            read_to = order_of(entries[-1][0])
            remaining = {entry_id: order for entry_id, order in remaining.items() if order > read_to}

    async def _add_postponed(self, keys: PartitionKeys) -> None:
        names = await self._call("ZRANGE", keys.delayed, 0, MAX_LISTED_MESSAGES)
        if not names or not self._may_read_all(names):
            return

        now = int(await self._server_time(keys) * 1000)
        due = set(await self._call("ZRANGEBYSCORE", keys.delayed, "-inf", now, "LIMIT", 0, len(names)))
        for page in pages_of(names, PAGE_SIZE):
            if not self._listing.may_read(len(page)):
                return
            for name, packed in zip(page, await self._call("HMGET", keys.waiting, *page), strict=True):
                if packed is not None:  # otherwise it has just returned to the stream
                    self._add_entry(_unpack_fields(packed), has_failed=True, is_deferred=name not in due)

    async def _add_unread(self, keys: PartitionKeys, after: bytes) -> None:
        while True:
            time, number = order_of(after)
            entries = await self._call("XRANGE", keys.stream, f"{time}-{number + 1}", "+", "COUNT", PAGE_SIZE)
            if not entries or not self._listing.may_read(len(entries)):
                return

            for _, fields in entries:
                self._add_entry(fields, has_failed=False)
            if len(entries) < PAGE_SIZE:
                return
            after = entries[-1][0]

    def _add_entry(self, fields: Fields, *, has_failed: bool, is_deferred: bool = False) -> None:
        self._listing.count_read(1, sum(map(len, fields)))

        values = dict(zip(fields[::2], fields[1::2], strict=True))
        targets = {values.get(b"onlygroup"), values.get(b"reliamq-for")}
        if b"id" not in values or not targets <= {None, self._group.encode()}:
            return

        listing = self._listing
        message_id = values[b"id"].decode(errors="replace")
        has_active_copy = message_id in listing.ids and message_id not in listing.deferred_ids

        listing.add(message_id, is_retrying=has_failed or attempts_in(internal_fields(fields)).failures > 0)
        if is_deferred and not has_active_copy:
            listing.mark_deferred(message_id)
        else:
            listing.deferred_ids.discard(message_id)


def _parse_stored(attempts: bytes | None) -> Attempts:
    with suppress(ValueError):  # consumers also ignore attempt state that they cannot parse
        return NONE if attempts is None else parse_attempts(attempts.decode())
    return NONE


def _unpack_fields(packed: bytes) -> Fields:
    """Decode the MessagePack array in which a script has stored the fields of a postponed retry."""
    count, position = _unpack_length(packed, 0, FIXED_ARRAY)
    fields = []
    for _ in range(count):
        length, start = _unpack_length(packed, position, FIXED_STRING)
        position = start + length
        fields.append(packed[start:position])
    return fields


def _unpack_length(packed: bytes, position: int, fixed_type: int) -> tuple[int, int]:
    """Return the length in the header at `position`, and the position after the header."""
    kind = int.from_bytes(packed[position : position + 1])
    start = position + 1
    if kind not in LENGTH_BYTES:
        return kind - fixed_type, start

    end = start + LENGTH_BYTES[kind]
    return int.from_bytes(packed[start:end]), end
