"""Finds the message types that a group used to handle and now skips, as after a rollback."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from reliamq.deployment.state.layout import Layout
from reliamq.parts._acceptance import apply_acceptance
from reliamq.parts._finding_codes import Code, with_code
from reliamq.spi import Finding, Severity
from reliamq.stores import Databases

__all__ = ["find_removed_handlers"]

REPORT_SECONDS = 30 * 86_400.0
"""The row of a handler is never deleted, so without a limit an upgrade would report every removal of the past."""


async def find_removed_handlers(layout: Layout, databases: Databases) -> Sequence[Finding]:
    """Return a finding for each such type that the application does not handle either. Raises database errors."""
    from reliamq.group_catalog.storage import DeploymentStore  # these load SQLAlchemy
    from reliamq.stores.history_tables import Evidence

    handled = {(handler.topic.name, handler.group, handler.message_type) for handler in layout.app.get_handlers()}
    if not handled:
        return ()

    recorded = await DeploymentStore(databases).read_groups()
    findings = []
    for key in sorted(layout.handled):
        topic = layout.app.topics[key[0]]
        group = recorded.of(*key)
        if group.whole is None or not group.is_handled_here:
            continue

        for name, row in sorted(group.handlers.items()):
            is_removed = 0 < group.whole.last_seen_at - row.last_seen_at < REPORT_SECONDS
            is_handled = (*key, name) in handled or name in topic.reader.upcasts
            is_skipped = topic.knows(name) or topic.unknown == "pass"  # otherwise its messages become dead letters
            if is_removed and is_skipped and not is_handled and row.evidence is not Evidence.UPCAST:
                findings.append(_describe(*key, name))
    return findings


def _describe(topic: str, group: str, message_type: str) -> Finding:
    subject = f"group '{group}' of topic '{topic}'"
    why = "The group has handled this type before, and skips its messages while no running worker has the handler."
    problem = f"the handler of {message_type} was removed"
    finding = Finding(
        Severity.RISKS, subject, f"the handler of {message_type}", "removed", "present", why, "", "C14", problem=problem
    )

    (named,) = apply_acceptance([finding], ())
    fix = (
        "Deploy the handler again, and backfill the group from the time of the removal. If the group no longer needs "
        f"these messages, add {named.name} to accepted_findings."
    )
    return with_code(replace(finding, fix=fix), Code.REMOVED_HANDLER, topic, group)
