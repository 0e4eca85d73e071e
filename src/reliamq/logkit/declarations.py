"""Remembers the topics that this process has declared, and declares them again if the broker loses them (S5)."""

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace

from reliamq.logkit.catalog import read_declaration
from reliamq.logkit.codec import encode_name
from reliamq.logkit.contract import Log
from reliamq.logkit.history import history_of
from reliamq.logkit.tombstones import read_tombstone
from reliamq.parts._finding_codes import Code, tag_of
from reliamq.parts.data_loss import REPORT_INTERVAL_SECONDS, report_data_loss
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.spi import Durability, Finding, Storage, TopicSpec

logger = logging.getLogger("reliamq.logkit")


class Declarations:
    """The declared topics of one backend."""

    def __init__(self) -> None:
        self.specs: dict[str, TopicSpec] = {}
        self.partition_counts: dict[str, int] = {}
        self.loss_throttle = LogThrottle(REPORT_INTERVAL_SECONDS)


class RedeclaringStorage:
    """A `reliamq.spi.Storage` that can repeat its backend's declarations.

    Args:
        storage: Declares and audits.
        log_of: Returns the log that has a topic's notes.
        declarations: Shared by all storages of the backend.
    """

    def __init__(self, storage: Storage, log_of: Callable[[str], Log], declarations: Declarations) -> None:
        self._storage = storage
        self._log_of = log_of
        self._declarations = declarations

    async def declare(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        findings = await self._storage.declare(topics)
        self._declarations.specs.update((spec.name, spec) for spec in topics)
        return findings

    async def audit(self, topics: Sequence[TopicSpec]) -> Sequence[Finding]:
        if topics:
            return await self._storage.audit(topics)

        # A log reports its servers only together with a topic, which need not exist
        probe = TopicSpec("reliamq.durability", durability=Durability.FSYNCED)
        return [
            finding for finding in await self._storage.audit([probe]) if tag_of(finding).code is not Code.UNDECLARED
        ]

    async def redeclare(self, topic: str, group: str | None = None) -> None:
        """Declare a topic again if the broker has lost it, or the given group, or all of its groups.

        A group that was deleted on purpose is declared again only if it is the given group (S7).

        Raises:
            BrokerUnavailable: The broker cannot be reached.
            ConfigurationError: This process may not declare the topic.
        """
        spec = self._declarations.specs.get(topic)
        if spec is None or not await self._is_lost(spec, group):
            return

        spec = await self._without_deleted_groups(spec, group)
        if not await self._is_lost(spec, group):
            return

        if self._declarations.loss_throttle.admit(topic):
            report_data_loss(logger, f"topic '{topic}'", "the topic or its group is gone, and is declared again")

        if spec.foreign is None:  # another process may have declared the topic first, and published to it since
            spec = replace(spec, groups=tuple(replace(group_spec, start="earliest") for group_spec in spec.groups))
        await self._storage.declare([spec])

    async def _without_deleted_groups(self, spec: TopicSpec, own_group: str | None) -> TopicSpec:
        log = self._log_of(spec.name)
        groups = [
            group
            for group in spec.groups
            if group.name == own_group or await read_tombstone(log, spec.name, group.name) is None
        ]
        return replace(spec, groups=tuple(groups))

    async def _is_lost(self, spec: TopicSpec, group: str | None) -> bool:
        log = self._log_of(spec.name)
        declaration = await read_declaration(log, spec.name)
        if declaration is None or not await history_of(log).exists(encode_name(spec.name)):
            return True

        if spec.foreign is None:  # another process may have added partitions
            self._declarations.partition_counts[spec.name] = declaration.partitions

        # A group that an operator has removed is declared again only by its own workers
        declared_groups = [group_spec.name for group_spec in spec.groups]
        if group is not None:
            return group in declared_groups and encode_name(group) not in declaration.groups
        return bool(declared_groups) and not declaration.groups
