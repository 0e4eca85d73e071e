"""Finds the groups that an application declares although they were renamed or removed, as after a rollback."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence

from reliamq.brokers import brokers_of
from reliamq.brokers.composite import members_of
from reliamq.deployment.state.checks.former_brokers import read_routes
from reliamq.deployment.state.layout import Layout
from reliamq.extensions import AppContext
from reliamq.group_catalog import suspensions
from reliamq.group_catalog.retirements import retirements_in
from reliamq.parts._finding_codes import Code, with_code
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.waits import Reason
from reliamq.spi import ConfigurationError, Finding, ReliamqError, Severity
from reliamq.stores.pauses import Paused

__all__ = ["check_resume", "find_retired_groups"]

logger = logging.getLogger("reliamq.deployment")

RESUME_TIMEOUT_SECONDS = 10.0


async def find_retired_groups(layout: Layout, paused: Mapping[str, Paused]) -> Sequence[Finding]:
    """Return a finding for each such group. Raises the errors of the brokers."""
    findings = []
    for broker in layout.brokers:
        keys = [(spec.name, group.name) for spec in broker.specs if spec.foreign is None for group in spec.groups]
        entries = [(await read_routes(member)).entries for member in broker.members] if keys else []

        for topic, group in keys:
            subject = f"group '{group}' of topic '{topic}'"
            if (topic, group) in layout.handled:
                paused_by = paused[group].by if group in paused else None
                if found := suspensions.find_suspension(entries, (topic, group), layout.handled, paused_by):
                    finding = _describe_suspension(subject, found)
                    findings.append(with_code(finding, Reason.GROUP_SUSPENDED, topic, group))
            elif retirement := retirements_in(entries, topic).get(group):
                finding = _describe_declaration(subject, retirement.successor)
                findings.append(with_code(finding, Code.RETIRED_GROUP, topic, group))
    return findings


def _describe_suspension(subject: str, suspension: suspensions.Suspension) -> Finding:
    why = f"It does not consume: {suspension.reason}."
    problem = "it is suspended"
    return Finding(Severity.RISKS, subject, "its state", "suspended", "active", why, suspension.fix, problem=problem)


def _describe_declaration(subject: str, successor: str) -> Finding:
    why = "The application creates the group again whenever it starts, and it collects messages that no worker handles."
    fix = f"Replace it with '{successor}' in the topic's groups=" if successor else "Remove it from the topic's groups="
    problem = "it was renamed or removed, but the application still declares it"
    return Finding(Severity.RISKS, subject, "its name", "retired", "in use", why, fix, problem=problem)


async def check_resume(app: AppContext, group: str, paused: Paused | None) -> None:
    """Raise ConfigurationError if a group waits because of a rename or a removal, which a resume does not resolve."""
    if paused is not None and paused.by != suspensions.BY_RENAME:  # an operator's pause can end without the broker
        return

    try:
        async with asyncio.timeout(RESUME_TIMEOUT_SECONDS):
            found = await _read_suspension(app, group, None if paused is None else paused.by)
    except (ReliamqError, OSError) as error:
        problem = f"cannot check whether group '{group}' was renamed or removed: {summarize_error(error)}"
        if paused is not None:
            raise ConfigurationError(f"{problem}; try again when the broker is available") from error
        logger.info("%s", problem)  # there is no pause to end
        return

    if found is not None and not found.may_resume:
        raise ConfigurationError(f"group '{group}' cannot be resumed: {found}")


async def _read_suspension(app: AppContext, group: str, paused_by: str | None) -> suspensions.Suspension | None:
    handled = {(handler.topic.name, handler.group) for handler in app.get_handlers()}
    for key in sorted(key for key in handled if key[1] == group):
        members = members_of(brokers_of(app.get_backend()).backend_for(key[0]))
        entries = [(await read_routes(member)).entries for member in members]
        if found := suspensions.find_suspension(entries, key, handled, paused_by):
            return found
    return None
