"""Looks up the deleted groups, so that their retries can be discarded."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from reliamq.spi import BrokerUnavailable
from reliamq_kafka.catalog.declarations import TableVersion, read_table_version
from reliamq_kafka.catalog.groups import DeletedGroup, GroupTable
from reliamq_kafka.catalog.internal_topics import GROUPS_TOPIC
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.admin import Admin
from reliamq_kafka.wire.consumers import bounded

__all__ = ["DeletionReader", "Deletions"]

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
        """Return the current deletions, or none if the table is unavailable.

        Keeping an old retry loses nothing. An outdated result could discard those of a group that was declared again.
        """
        try:
            async with bounded(self._settings, f"reading {GROUPS_TOPIC}", self._settings.request_timeout_seconds):
                version = await read_table_version(self._admin)
                if version is None or version.anchor is None:
                    return {}
                if version != self._version:
                    self._deletions = await GroupTable(self._admin, self._settings).deleted()
                    self._version = version
        except BrokerUnavailable as error:
            logger.info("cannot check for deleted groups; their retries are kept for now: %s", error)
            return {}
        return self._deletions
