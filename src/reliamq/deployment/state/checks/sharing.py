"""Finds the groups whose workers use different databases, as when two environments share a broker."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from math import inf

from reliamq.brokers import open_group_reader
from reliamq.deployment.registry.entries import Registration, Service
from reliamq.deployment.registry.identity import STALE_SECONDS, with_current_id
from reliamq.deployment.registry.service import identify_service, read_service, share_origin
from reliamq.deployment.registry.snapshot import HEARTBEAT_SECONDS, Observed
from reliamq.deployment.state.checks.registrations import identify_among, read_registrations, read_snapshots
from reliamq.deployment.state.layout import ConfiguredBroker, Layout
from reliamq.maintenance import JobRun
from reliamq.parts._finding_codes import Code, with_code
from reliamq.runtime.errors import summarize_error
from reliamq.spi import BrokerUnavailable, Finding, Severity, return_topic
from reliamq.stores import Databases
from reliamq.stores.lock_table.checkpoint_state import is_outbox
from reliamq.topics.groups import GroupKey

__all__ = ["SharingDetector", "find_shared_groups"]

logger = logging.getLogger("reliamq.deployment")

RENEWAL_SECONDS = HEARTBEAT_SECONDS + 5.0
"""A running process has renewed its registration after this long."""
POLL_SECONDS = 1.0
VERDICT_SECONDS = 30.0
"""A group that was found to be shared is not checked again for this long."""
RECENT_SECONDS = 90.0
"""A worker that has stopped longer ago does not explain a checkpoint, because those are compared more often."""
REMINDER_SECONDS = 3600.0

COPIED_OUTBOX = (
    "a copy of this database (service '%s') uses the same broker, so consumers get the messages of both; give each "
    "environment its own broker"
)


async def find_shared_groups(layout: Layout, databases: Databases) -> Sequence[Finding]:
    """Return a finding for each group with handlers that a worker with another database is running now."""
    findings: list[Finding] = []
    for broker in layout.brokers:
        groups = {key for key in layout.handled if any(spec.name == key[0] for spec in broker.specs)}
        entries = await read_registrations(broker) if groups else []
        entries = [entry for entry in entries if entry.value.database_id and not groups.isdisjoint(entry.value.groups)]
        if entries:
            own_id, registrations = await identify_among(entries, databases)
            findings += await _confirm_with_members(layout, broker, groups, registrations, own_id)
    return findings


async def _confirm_with_members(
    layout: Layout,
    broker: ConfiguredBroker,
    groups: Collection[GroupKey],
    registrations: Sequence[Registration],
    own_id: str,
) -> Sequence[Finding]:
    """A registration outlasts its process, so each database must also have a consumer."""
    if not own_id:  # the application has never started, or its database is down or slow
        own_id = registrations[0].database_id
        # Only the database knows whether it has moved, so a related id is no evidence
        registrations = [
            replace(each, database_id=own_id) if share_origin(each.database_id, own_id) else each
            for each in registrations
        ]
    if all(registration.database_id == own_id for registration in registrations):
        return []

    specs = [spec for spec in broker.specs if any(topic == spec.name for topic, _ in groups)]
    async with open_group_reader(broker.backend, specs) as read:
        statuses = await read() or ()

    findings = []
    for status in statuses:
        key = (status.topic, status.group)
        running = [registration for registration in registrations if key in registration.groups and key in groups]
        others = [registration for registration in running if registration.database_id != own_id]
        if others and len(status.members) >= len({registration.database_id for registration in running}):
            findings.append(_describe(layout, key, others))
    return findings


def _describe(layout: Layout, group: GroupKey, others: Sequence[Registration]) -> Finding:
    topic, name = group
    services = ", ".join(sorted({f"'{registration.service}'" for registration in others}))
    count = len({registration.database_id for registration in others}) + 1
    handlers = [handler for handler in layout.app.get_handlers() if (handler.topic.name, handler.group) == group]
    is_stateless = all(handler.effects == "repeatable" for handler in handlers)  # each host may have its own file

    finding = Finding(
        Severity.NOTE if is_stateless else Severity.RISKS,
        f"group '{name}' of topic '{topic}'",
        "the number of databases",
        str(count),
        "1",
        f"Workers with another database (service {services}) run the same group, so each database gets only part of "
        "the messages.",
        "Give each environment its own broker, and each service its own group names; then recover the messages that "
        "the other workers took, with 'reliamq reconcile --repair --since all' in each publisher",
        problem=f"its workers use {count} different databases",
    )
    return with_code(finding, Code.SHARED_GROUP, topic, name)


class SharingDetector:
    """Logs that another database uses a group or an outbox's checkpoint, which would otherwise look like a restore."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._started_at = time.monotonic()
        self._own_ids: set[str] = set()  # several, if the database was upgraded or replaced under this process
        self._shared_at: dict[GroupKey, float] = {}
        self._logged_at: dict[GroupKey, float] = {}

    async def check(self, groups: Collection[GroupKey], run: JobRun) -> None:
        """Log the shared groups. This takes a few seconds if another database's worker has just stopped."""
        own = await read_service(run.databases)
        for broker in self._layout.brokers:
            try:
                await self._find_shared(broker, groups, own)
            except BrokerUnavailable as error:  # the other brokers are still checked
                run.record_error(error)

    async def is_shared(self, group: GroupKey) -> bool:
        """Return whether a process with another database has been writing a checkpoint. This raises no error."""
        topic, name = group
        key = (topic.removeprefix(return_topic("")), name)
        if time.monotonic() < self._shared_at.get(key, -inf) + VERDICT_SECONDS:
            return True

        try:
            async with self._layout.app.create_databases() as databases:  # a checkpoint must not wait for a job
                service = await identify_service(databases)
            return any([await self._find_shared(broker, [key], service) for broker in self._layout.brokers])
        except Exception as error:  # in doubt, a loss is reported
            logger.warning("cannot check whether a group is shared: %s", summarize_error(error))
            return False

    async def _find_shared(
        self, broker: ConfiguredBroker, groups: Collection[GroupKey], own: Service
    ) -> Collection[GroupKey]:
        if not own.database_id:
            return ()

        self._own_ids.add(own.database_id)
        deadline = max(time.monotonic(), own.moved_at + STALE_SECONDS) + RENEWAL_SECONDS
        while True:
            conflicts = await self._read_conflicts(broker, groups, own)
            shared = {
                group for group, entries in conflicts.items() if any(self._is_evidence(entry, own) for entry in entries)
            }
            for group in shared:
                self._record(group, [entry.value for entry in conflicts[group]])

            now = time.monotonic()
            undecided = [entry for group in conflicts.keys() - shared for entry in conflicts[group]]
            if now > deadline or all(now - entry.written_at > RENEWAL_SECONDS for entry in undecided):
                return shared
            await asyncio.sleep(POLL_SECONDS)

    def _is_evidence(self, entry: Observed[Registration], own: Service) -> bool:
        """Return whether a heartbeat shows that another database was in use at the same time as this one."""
        is_recent = entry.written_at > max(self._started_at, time.monotonic() - RECENT_SECONDS)
        return is_recent and with_current_id(entry, own).database_id != own.database_id

    async def _read_conflicts(
        self, broker: ConfiguredBroker, groups: Collection[GroupKey], own: Service
    ) -> Mapping[GroupKey, Sequence[Observed[Registration]]]:
        """Return the registrations with another database for each group, however old they are."""
        topics = {spec.name for spec in broker.specs}
        groups = [group for group in groups if group[0] in topics]
        snapshots = await read_snapshots(broker, raises_outage=True) if groups else ()

        entries = [entry for snapshot in snapshots for entry in snapshot.registrations.values()]
        return {
            group: [entry for entry in entries if self._is_conflicting(entry.value, group, own)] for group in groups
        }

    def _is_conflicting(self, registration: Registration, group: GroupKey, own: Service) -> bool:
        if not registration.database_id or registration.database_id in self._own_ids:
            return False
        if is_outbox(group):  # the relay of a copy of the database writes the same checkpoint
            return share_origin(registration.database_id, own.database_id)
        return group in registration.groups

    def _record(self, group: GroupKey, others: Sequence[Registration]) -> None:
        now = time.monotonic()
        self._shared_at[group] = now
        if now < self._logged_at.get(group, -inf) + REMINDER_SECONDS:
            return

        self._logged_at[group] = now
        if is_outbox(group):
            logger.error(COPIED_OUTBOX, others[0].service)
        else:
            finding = _describe(self._layout, group, others)
            logger.log(logging.INFO if finding.severity is Severity.NOTE else logging.ERROR, "%s", finding)
