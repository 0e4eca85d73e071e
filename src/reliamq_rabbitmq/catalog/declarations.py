"""Remembers the topics that a process declared, and declares them again after the broker lost them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import partial

from reliamq.parts.data_loss import report_data_loss
from reliamq.runtime.outage_log import OutageLog
from reliamq.spi import BrokerUnavailable, DurabilityError, Finding, Severity, Storage, TopicSpec
from reliamq_rabbitmq.catalog.facts import TopicFacts
from reliamq_rabbitmq.catalog.topology import is_deleted, unless_refused
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.connection import open_connection, translate_errors

__all__ = ["Declarations"]

logger = logging.getLogger("reliamq.rabbitmq")


class Declarations:
    """The topics that were declared through one backend, shared by its publishers and subscriptions.

    Args:
        settings: The cluster.
        open_storage: Opens the storage that declares topics again.

    Attributes:
        size_limits: The message size limit that each topic had when it was declared.
    """

    def __init__(
        self, settings: RabbitmqSettings, open_storage: Callable[[], AbstractAsyncContextManager[Storage]]
    ) -> None:
        self._settings = settings
        self._open_storage = open_storage
        self._specs: dict[str, TopicSpec] = {}
        self._partition_counts: dict[str, int] = {}
        self._group_partitions: dict[str, Mapping[str, int]] = {}
        self.size_limits: dict[str, int] = {}
        self._has_seen_nodes = False
        self._lost: set[str] = set()
        self._restoring: dict[str, asyncio.Task[None]] = {}
        self._failures = OutageLog(logger)

    def remember(self, spec: TopicSpec, facts: TopicFacts | None, partitions: Mapping[str, int]) -> None:
        """Record that a topic was declared, with its record unless it is external, and its groups' partition counts."""
        self._specs[spec.name] = spec
        self._group_partitions[spec.name] = partitions
        if facts is not None:
            self.size_limits[spec.name] = facts.max_message_bytes
            self.note_partitions(spec.name, facts.partitions)

    def partitions_of(self, topic: str, group: str) -> int:
        """Return the number of partitions that a group had when it was declared, or 0 if that is unknown."""
        return self._group_partitions.get(topic, {}).get(group, 0)

    def note_partitions(self, topic: str, count: int) -> None:
        """Record a number of partitions that was seen, so that a lost topic does not return with fewer."""
        self._partition_counts[topic] = max(count, self._partition_counts.get(topic, 0))

    def note_audit(self, about_nodes: Sequence[Finding]) -> None:
        """Record whether this process can normally read the number of nodes."""
        if not any(finding.severity is Severity.UNSEEN for finding in about_nodes):
            self._has_seen_nodes = True

    def has_topic(self, topic: str) -> bool:
        """Return whether this topic was declared."""
        return topic in self._specs

    def has_group(self, topic: str, group: str) -> bool:
        """Return whether this group was declared."""
        return topic in self._specs and any(spec.name == group for spec in self._specs[topic].groups)

    def is_lost(self, topic: str) -> bool:
        """Return whether a topic was found missing and is not completely declared again yet."""
        return topic in self._lost

    async def restore(self, topic: str, missing: str) -> None:
        """Report the loss of a remembered topic, and declare it again with all its groups that were not deleted.

        If the call is cancelled, the declaration continues. It may take longer than any deadline of a publisher, which
        would otherwise start it over and over.

        Args:
            topic: The topic's name.
            missing: What the caller found missing, such as `group 'billing'`.

        Raises:
            BrokerUnavailable: The topic is not complete yet; try again.
            ConfigurationError: The user may not declare it, or the exchange of an external topic is missing.
        """
        if topic in self._restoring:
            raise BrokerUnavailable(self._settings.url, f"topic '{topic}' is being declared again")

        if topic not in self._lost:
            self._lost.add(topic)
            report_data_loss(logger, f"topic '{topic}'", f"{missing} is gone; declaring it again")

        task = asyncio.create_task(self._declare(self._specs[topic]), name=f"declaration of {topic}")
        self._restoring[topic] = task
        task.add_done_callback(partial(self._finish_restoring, topic))
        await asyncio.shield(task)

    def _finish_restoring(self, topic: str, task: asyncio.Task[None]) -> None:
        del self._restoring[topic]
        if task.cancelled():
            return

        if (error := task.exception()) is None:
            self._lost.remove(topic)
        else:
            self._failures.warning("cannot declare topic '%s' again yet: %s", topic, error)

    async def _declare(self, spec: TopicSpec) -> None:
        spec = await self._without_deleted_groups(spec)
        seen = self._partition_counts.get(spec.name, 0)
        if spec.foreign is None and seen > (spec.partitions or self._settings.lanes):
            spec = replace(spec, partitions=seen)

        async with self._open_storage() as storage:
            self._raise_if_unsafe(spec, await storage.declare([spec]))

    def require_enough_nodes(self, spec: TopicSpec, about_nodes: Sequence[Finding]) -> None:
        """Raise BrokerUnavailable while a cluster is forming, because new queues would keep too few members."""
        self._raise_if_unsafe(spec, about_nodes)

        unseen = next((finding for finding in about_nodes if finding.severity is Severity.UNSEEN), None)
        if unseen is None:
            return
        if self._has_seen_nodes:  # the node of the management API may be the last to join
            raise BrokerUnavailable(
                self._settings.url,
                f"cannot declare topic '{spec.name}' again while the number of nodes is unknown: {unseen.found}. "
                "Start all nodes with their management API, or restart this process to continue without the API",
            )
        logger.warning(
            "topic '%s' may get too few replicas, because the number of nodes is unknown without the management API; "
            "when all nodes run, check with 'rabbitmq-queues check_if_node_is_quorum_critical' on each",
            spec.name,
        )

    def _raise_if_unsafe(self, spec: TopicSpec, findings: Sequence[Finding]) -> None:
        if losing := [finding for finding in findings if finding.severity is Severity.LOSES]:
            raise BrokerUnavailable(
                self._settings.url, f"cannot declare topic '{spec.name}' again: {DurabilityError(losing)}"
            )

    async def _without_deleted_groups(self, spec: TopicSpec) -> TopicSpec:
        settings = self._settings
        with translate_errors(settings, f"declaring topic {spec.name}", at_startup=True):
            async with open_connection(settings, "storage") as connection:
                groups = [
                    group
                    for group in spec.groups
                    if not await unless_refused(is_deleted(connection, settings, spec.name, group.name))
                ]
        return replace(spec, groups=tuple(groups))
