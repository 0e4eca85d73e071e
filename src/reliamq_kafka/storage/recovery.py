"""Declares topics and groups again when the cluster has lost them, for example because it was wiped or restored."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping
from dataclasses import replace

from aiokafka.errors import KafkaError

from reliamq.spi import BrokerUnavailable, ConfigurationError, GroupSpec, NotPermitted, Severity
from reliamq_kafka.catalog.declarations import Declarations, DeclaredTopic, TableVersion, ids_differ, read_table_version
from reliamq_kafka.catalog.groups import GroupTable
from reliamq_kafka.catalog.internal_topics import GROUPS_TOPIC
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.storage.storage import KafkaStorage
from reliamq_kafka.wire.acls import TopicAccess
from reliamq_kafka.wire.admin import METADATA_DELAY_SECONDS, Admin
from reliamq_kafka.wire.divergence import has_lost
from reliamq_kafka.wire.shared_admin import shared_admin

__all__ = ["run_recovery"]

logger = logging.getLogger("reliamq.kafka")

CHECK_SECONDS = 3.0
FAILURES = (BrokerUnavailable, ConfigurationError, KafkaError, OSError)


class Recovery:
    """Compares the cluster with the known declarations, and repairs it."""

    def __init__(self, admin: Admin, settings: KafkaSettings, declarations: Declarations) -> None:
        self._admin = admin
        self._settings = settings
        self._declarations = declarations
        self._logged_failures: dict[str, str] = {}

    async def check(self) -> None:
        """Report the topics that the cluster has lost, and declare again those that this process has declared."""
        declarations = self._declarations
        declared = dict(declarations.topics)
        table = declarations.table

        # The table is read before it is checked, so that a table lost in between is not taken for an intact one.
        version = await read_table_version(self._admin)
        has_changed = version is not None and (version != table or declarations.needs_refresh)
        stored = await self._read_groups() if has_changed else None
        is_intact = version == table and not has_changed

        access, _ = await self._admin.describe_access([GROUPS_TOPIC, *declared])
        table_is_lost, *topics_are_lost = await asyncio.gather(
            self._is_table_lost(None if is_intact else table, access[GROUPS_TOPIC]),
            *(self._is_replaced(name, topic.topic_id, access[name]) for name, topic in declared.items()),
        )
        for name, is_lost in zip(declared, topics_are_lost, strict=True):
            if is_lost and declarations.topics[name] is declared[name]:
                self._note_loss(name, "the topic no longer exists, or was created again")
            elif not is_lost:
                declarations.note_partitions(name, access[name].partitions)

        if table_is_lost and version == table:  # it was lost just now; the next check reads it again
            stored = None
        elif table_is_lost:
            stored = stored or {}
            self._note_missing_groups(stored)
        if stored is not None:
            self._accept(version, stored, declared)

        for name in sorted(declarations.lost & declared.keys()):
            await self._recover(declared[name])

    async def _is_replaced(self, topic: str, topic_id: str, access: TopicAccess) -> bool:
        if "Describe" not in access.allowed:  # Kafka does not say whether it exists
            return False
        if access.exists:
            return ids_differ(access.id, topic_id)
        return await self._admin.partitions(topic, timeout=METADATA_DELAY_SECONDS) is None

    async def _is_table_lost(self, table: TableVersion | None, access: TopicAccess) -> bool:
        if table is None:
            return False
        if await self._is_replaced(GROUPS_TOPIC, table.topic_id, access):
            return True

        logs = await self._admin.logs(GROUPS_TOPIC)
        return bool(logs) and table.anchor is not None and await has_lost(self._admin, logs[0], table.anchor)

    async def _read_groups(self) -> dict[str, frozenset[str]]:
        """Return the groups in the table, without those of other applications' topics that no longer exist."""
        rows = await GroupTable(self._admin, self._settings).all()
        existing = await self._admin.partition_counts(list(rows))
        return {
            topic: frozenset(row.group for row in groups)
            for topic, groups in rows.items()
            if topic in existing or topic in self._declarations.topics
        }

    def _accept(
        self, version: TableVersion | None, stored: dict[str, frozenset[str]], checked: Collection[str]
    ) -> None:
        """Replace the known groups by the stored ones, except for topics that are lost or were just declared."""
        declarations = self._declarations
        declarations.lost -= stored.keys() - declarations.topics.keys()  # their owners have declared them again

        kept = declarations.lost | (declarations.topics.keys() - set(checked))
        declarations.groups = stored | {topic: declarations.groups.get(topic, frozenset()) for topic in kept}
        declarations.table = version
        declarations.needs_refresh = False

    def _note_missing_groups(self, stored: Mapping[str, frozenset[str]]) -> None:
        for topic, groups in self._declarations.groups.items():
            if missing := sorted(groups - stored.get(topic, frozenset())):
                self._note_loss(topic, f"its groups {missing} are no longer declared")

    def _note_loss(self, topic: str, evidence: str) -> None:
        self._declarations.report_loss(topic, evidence)
        self._declarations.lost.add(topic)

    async def _recover(self, topic: DeclaredTopic) -> None:
        name = topic.spec.name
        try:
            try:
                await self._declare_again(topic, self._declarations.groups.get(name, ()))
            except NotPermitted:  # other applications' groups must not hold up a user that may not declare
                await self._declare_again(topic, [group.name for group in topic.spec.groups])
        except FAILURES as error:
            if self._logged_failures.get(name) != str(error):
                logger.warning("cannot declare topic '%s' again yet; retrying: %s", name, error)
            self._logged_failures[name] = str(error)
        else:
            logger.warning("topic '%s' and its groups are declared again", name)
            self._logged_failures.pop(name, None)
            self._declarations.lost.discard(name)

    async def _declare_again(self, topic: DeclaredTopic, groups: Collection[str]) -> None:
        # Every group starts at the beginning, because messages may have been confirmed since the loss. The number of
        # partitions stays the same, because running publishers have chosen the partition of each key by it.
        name = topic.spec.name
        spec = replace(topic.spec, groups=tuple(GroupSpec(group, "earliest") for group in sorted(groups)))
        if spec.foreign is None:
            spec = replace(spec, partitions=topic.partitions)

        result = Declarations()
        findings = await KafkaStorage(self._admin, self._settings, result).declare([spec])
        unsafe = "; ".join(str(finding) for finding in findings if finding.severity is Severity.LOSES)
        if name not in result.topics:
            raise self._admin.unavailable(unsafe)
        if unsafe:
            logger.error("topic '%s' can lose messages as it is configured now: %s", name, unsafe)

        self._declarations.topics[name] = replace(result.topics[name], spec=topic.spec)
        self._declarations.table = self._declarations.table or result.table


async def run_recovery(settings: KafkaSettings, declarations: Declarations) -> None:
    """Check and repair the cluster until cancelled. It runs while a backend has a publisher or a subscription."""
    last_failure = None
    while True:
        await asyncio.sleep(CHECK_SECONDS)
        try:
            async with shared_admin(settings) as admin:
                recovery = Recovery(admin, settings, declarations)
                while True:
                    await recovery.check()
                    last_failure = None
                    await asyncio.sleep(CHECK_SECONDS)
        except FAILURES as error:
            if type(error) is not last_failure:
                logger.info("cannot check that the declared topics still exist; retrying: %s", error)
            last_failure = type(error)
