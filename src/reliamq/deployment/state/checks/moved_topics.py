"""Finds the topics that an application cannot publish, because a migration has put them on a broker that it lacks."""

from __future__ import annotations

from collections.abc import Sequence

from reliamq.deployment.migration.moved import describe_settings
from reliamq.deployment.registry.entries import Phase
from reliamq.deployment.state.checks.former_brokers import read_routes
from reliamq.deployment.state.layout import Layout
from reliamq.parts._finding_codes import with_code
from reliamq.runtime.waits import Reason
from reliamq.spi import Finding, Severity

__all__ = ["find_moved_topics"]

WHY = "A broker migration has put the topic there. This application receives none of its messages, and publishes none."


async def find_moved_topics(layout: Layout) -> Sequence[Finding]:
    """Return a finding for each such topic. With `previous_broker`, the status of the migration covers this."""
    findings = []
    for broker in layout.brokers:
        if len(broker.members) > 1:
            continue

        (backend,) = broker.members
        snapshot = await read_routes(backend)
        for spec in broker.specs:
            if (route := snapshot.route_of(spec.name)) is not None and route.phase == Phase.CLOSED:
                subject = f"topic {spec.name}"
                successor = route.successor_url
                fix = f"Set {describe_settings(route, backend.url, snapshot)}"
                problem = f"it has moved to {successor}, but this application uses {backend.url}"
                finding = Finding(
                    Severity.RISKS, subject, "its broker", successor, backend.url, WHY, fix, problem=problem
                )
                findings.append(with_code(finding, Reason.TOPIC_MOVED, spec.name))
    return findings
