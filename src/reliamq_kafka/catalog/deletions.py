"""Looks up the deleted groups, so that their retries can be discarded."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from reliamq.spi import BrokerUnavailable
from reliamq_kafka.catalog.declarations import TableVersion, read_table_version
from reliamq_kafka.catalog.groups import DeletedGroup, GroupTable
from reliamq_kafka.catalog.internal_topics import GROUPS_TOPIC
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.consumers import bounded

__all__ = ["DeletionReader", "Deletions", "read_deletions"]

logger = logging.getLogger("reliamq.kafka")

Deletions = Mapping[tuple[str, str], DeletedGroup]
"""The deleted groups, by topic and name."""


class DeletionReader:
    """Reads the group table again only if it has changed."""

    def __init__(self, admin: Admin, settings: KafkaSettings) -> None:
        self._admin = admin
        self._settings = settings
        self._version: TableVersion | None = None
        self._deletions: Deletions = {}

    async def read(self) -> Deletions:
        """See `read_deletions`."""
        return await _read_or_none(self._settings, self._read_if_changed)

    async def _read_if_changed(self) -> Deletions:
        version = await read_table_version(self._admin)
        if version is None or version.anchor is None:
            return {}
        if version != self._version:
            self._deletions = await GroupTable(self._admin, self._settings).deleted()
            self._version = version
        return self._deletions


async def read_deletions(admin: Admin, settings: KafkaSettings) -> Deletions:
    """Return the current deletions, or none if the table is unavailable.

    Keeping an old retry loses nothing. An outdated result could discard those of a group that was declared again.
    """
    return await _read_or_none(settings, partial(GroupTable(admin, settings).deleted, timeout=0))


async def _read_or_none(settings: KafkaSettings, read: Callable[[], Awaitable[Deletions]]) -> Deletions:
    try:
        async with bounded(settings, f"reading {GROUPS_TOPIC}", settings.request_timeout_seconds):
            return await read()
    except BrokerUnavailable as error:
        logger.info("cannot check for deleted groups; their retries are kept for now: %s", error)
        return {}
