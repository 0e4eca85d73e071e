"""Reads and writes the metadata topic; see `reliamq.spi.Metadata`.

A reader keeps the entries in memory, and fetches only the new records. It writes nothing, so it needs only `Read`. All
requests use the connections of one admin client.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from itertools import islice

from aiokafka.errors import TopicAuthorizationFailedError

from reliamq.spi import MetadataEntry
from reliamq_kafka.catalog.internal_topics import METADATA_TOPIC, create_metadata_topic, is_small_cluster
from reliamq_kafka.catalog.metadata_versions import NewRecord, Versions, new_deletion, new_version
from reliamq_kafka.catalog.permissions import MissingAcl, missing_acls, not_permitted
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import METADATA_DELAY_SECONDS, Admin, Log
from reliamq_kafka.wire.anchors import Anchor, first_anchor, last_anchor
from reliamq_kafka.wire.consumers import bounded
from reliamq_kafka.wire.inspection import parse_page
from reliamq_kafka.wire.shared_admin import shared_admin

__all__ = ["KafkaMetadata", "open_metadata"]

PAGE_BYTES = 1024 * 1024
MAX_TOMBSTONES = 1000
"""The most tombstones that one write adds."""
LEADER_CHANGING = f"the leader of topic '{METADATA_TOPIC}' is changing"


class KafkaMetadata:
    """See `reliamq.spi.Metadata`."""

    def __init__(self, admin: Admin, settings: KafkaSettings) -> None:
        self._admin = admin
        self._settings = settings
        self._is_writable = False
        self._versions = Versions()
        self._anchor: Anchor | None = None  # the last batch that was read
        self._outcomes: dict[bytes, bool | None] = {}  # whether the record of the running write has taken effect

    async def read(self) -> Mapping[str, MetadataEntry]:
        async with self._operation("reading", "Read"):
            await self._catch_up()
        return self._versions.entries()

    async def write(self, name: str, value: bytes, *, revision: int) -> bool:
        async with self._operation("writing", "Read", "Write"):
            log = await self._catch_up()
            if self._revision_of(name) != revision:
                return False

            if log is None or not self._is_writable:
                log = await self._prepare_to_write()
                if self._revision_of(name) != revision:
                    return False

            record = new_version(name, value, self._position)
            self._outcomes = {record.key: None}
            await self._append(log, record)
            await self._catch_up()

        outcome = self._outcomes.pop(record.key, None)
        if outcome is None:
            raise self._admin.unavailable(f"topic '{METADATA_TOPIC}' was compacted or replaced during a write")
        return outcome

    async def delete(self, name: str) -> None:
        async with self._operation("writing", "Read", "Write"):
            log = await self._catch_up()
            if log is not None and self._revision_of(name):
                await self._append(log, new_deletion(name))

    @asynccontextmanager
    async def _operation(self, verb: str, *needed: str) -> AsyncIterator[None]:
        async with bounded(self._settings, f"{verb} {METADATA_TOPIC}"):
            try:
                yield
            except TopicAuthorizationFailedError as error:
                raise not_permitted(self._settings, [MissingAcl(needed, f"topic '{METADATA_TOPIC}'")]) from error

    def _revision_of(self, name: str) -> int:
        entry = self._versions.entries().get(name)
        return 0 if entry is None else entry.revision

    # --- writing ---------------------------------------------------------------------------------------------------

    async def _prepare_to_write(self) -> Log:
        """Create the topic if it is missing, and read it again."""
        admin = self._admin
        access, _ = await admin.describe_access([METADATA_TOPIC])
        if missing := missing_acls(METADATA_TOPIC, access[METADATA_TOPIC], "Read", "Write"):
            raise not_permitted(self._settings, missing)

        if not access[METADATA_TOPIC].exists:
            allow_fewer_replicas = await is_small_cluster(admin, self._settings)
            if not await create_metadata_topic(admin, self._settings, allow_fewer_replicas=allow_fewer_replicas):
                raise admin.unavailable(f"too few brokers are running to create topic '{METADATA_TOPIC}'")

        # A reader believes any broker that says that the topic does not exist.
        await admin.wait_until_known(METADATA_TOPIC, 1)

        log = await self._catch_up()
        if log is None:
            raise admin.unavailable(f"topic '{METADATA_TOPIC}' was deleted")
        self._is_writable = True
        return log

    async def _append(self, log: Log, record: NewRecord) -> None:
        tombstones = islice(self._versions.tombstones(), MAX_TOMBSTONES)
        await self._admin.append(log, [*tombstones, record])

    # --- reading ---------------------------------------------------------------------------------------------------

    @property
    def _position(self) -> int:
        return 0 if self._anchor is None else self._anchor.offset + 1

    async def _catch_up(self) -> Log | None:
        """Read up to the high watermark, and return the log, or None if the topic does not exist."""
        while True:
            log = await self._find_log()
            if log is None:
                self._forget()
                return None
            if self._anchor is not None and await self._read_on(log, self._anchor):
                return log

            # Compaction may remove a version whose successor is after `log.end`, so check the end again afterwards.
            self._forget()
            position = log.first
            while position < log.end:
                self._apply(await self._fetch(log, position), position)
                position = self._position
            if self._anchor is None:
                return log

    async def _find_log(self) -> Log | None:
        # The admin client leaves a fenced leader, and a new leader reports no end offset until it is up to date.
        if logs := await self._admin.logs(METADATA_TOPIC, [0]):
            return logs[0]

        timeout = 0.0 if self._anchor is None else METADATA_DELAY_SECONDS
        if await self._admin.partitions(METADATA_TOPIC, timeout=timeout) is None:
            return None

        await self._admin.wait_for_leaders(METADATA_TOPIC)
        if logs := await self._admin.logs(METADATA_TOPIC, [0]):
            return logs[0]
        raise self._admin.unavailable(LEADER_CHANGING)

    async def _read_on(self, log: Log, anchor: Anchor) -> bool:
        """Read the records after an anchor. Return False if the log was replaced, or records were missed."""
        if not log.first <= anchor.offset < log.end:
            return False

        data = await self._fetch(log, anchor.offset)
        if first_anchor(data) != anchor:
            return False

        while self._apply(data, self._position):
            if self._position >= log.end:
                return True
            data = await self._fetch(log, self._position)
        return False

    async def _fetch(self, log: Log, offset: int) -> bytes:
        data = await self._admin.read_batches(log, offset, PAGE_BYTES)
        if first_anchor(data) is None:
            raise self._admin.unavailable(LEADER_CHANGING)
        return data

    def _apply(self, data: bytes, start: int) -> bool:
        """Apply the fetched records from the offset `start` on, and return whether compaction has removed none."""
        records, _ = parse_page(data, start)
        for record in records:
            self._versions.apply(record)
            if record.key is not None and record.key in self._outcomes and record.value is not None:
                self._outcomes[record.key] = self._versions.is_current(record.key)

        self._anchor = last_anchor(data)
        return len(records) == self._position - start

    def _forget(self) -> None:
        self._versions = Versions()
        self._anchor = None


@asynccontextmanager
async def open_metadata(settings: KafkaSettings) -> AsyncIterator[KafkaMetadata]:
    """Open the metadata for the duration of the block. Raises `BrokerUnavailable` or `NotPermitted`."""
    async with shared_admin(settings) as admin:
        yield KafkaMetadata(admin, settings)
