"""Finds the topics that do not have the number of partitions that the application asks for."""

from __future__ import annotations

import time
from collections.abc import Sequence
from math import inf

from reliamq.deployment.state.layout import Layout
from reliamq.parts._finding_codes import Code, tag_of
from reliamq.runtime.client_cache import in_maintenance_job
from reliamq.spi import AddsPartitions, Finding, NotPermitted, TopicSpec

__all__ = ["PartitionCheck"]

SETTING_NAMES = {"partitions", "shares"}
RECHECK_SECONDS = 600.0


class PartitionCheck:
    """Counting partitions needs a connection, and their number never falls. So a job rechecks only a finding."""

    def __init__(self) -> None:
        self._findings: Sequence[Finding] = ()
        self._due_at = -inf

    async def run(self, layout: Layout) -> Sequence[Finding]:
        if not in_maintenance_job():
            return await _find_ignored_partitions(layout)

        if time.monotonic() >= self._due_at:
            self._findings = await _find_ignored_partitions(layout)
            self._due_at = time.monotonic() + RECHECK_SECONDS if self._findings else inf
        return self._findings


async def _find_ignored_partitions(layout: Layout) -> Sequence[Finding]:
    """Return the backends' findings about partitions. Only a topic whose number differs is audited."""
    findings: list[Finding] = []
    for broker in layout.brokers:
        member = broker.members[0]
        configured = _configured_partitions(member)
        specs = [spec for spec in broker.specs if spec.foreign is None and (spec.partitions or configured)]
        if not specs or not isinstance(member, AddsPartitions):
            continue

        if too_few := await _may_have_too_few(member, specs, configured):
            async with broker.members[0].storage() as storage:
                audited = await storage.audit(too_few)
            findings += [finding for finding in audited if tag_of(finding).code is Code.TOO_FEW_PARTITIONS]
    return findings


async def _may_have_too_few(broker: AddsPartitions, specs: Sequence[TopicSpec], configured: int) -> Sequence[TopicSpec]:
    try:
        counts = await broker.count_partitions([spec.name for spec in specs])
    except NotPermitted:  # the user may not see another service's group, but the audit checks its own
        return specs
    return [spec for spec in specs if 0 < counts.get(spec.name, 0) < (spec.partitions or configured)]


def _configured_partitions(backend: object) -> int:
    """Return a backend's setting `partitions` if the user has set it, or else 0."""
    settings = getattr(backend, "settings", None)
    names = SETTING_NAMES.intersection(getattr(settings, "model_fields_set", ()))
    return max((getattr(settings, name) for name in names), default=0)
