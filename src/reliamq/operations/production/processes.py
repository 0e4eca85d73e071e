"""Finds the workers, relays, tables and services that a running deployment lacks."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy.exc import SQLAlchemyError

from reliamq.app import Internals, Reliamq, databases_of
from reliamq.brokers import brokers_of
from reliamq.history.tracking.tracker import open_tracker
from reliamq.monitoring.assessment import UNATTENDED_SECONDS
from reliamq.monitoring.status import read_outbox_statuses
from reliamq.operations.declaration import find_missing_tables
from reliamq.parts.rules import Audit, Rule, names_of
from reliamq.runtime.errors import summarize_error
from reliamq.spi import Durability, Finding, ReliamqError, Severity

__all__ = ["audit_processes"]

MISSING_TABLES = Rule(
    "list of missing tables",
    "empty",
    "Without its tables, the application cannot start, or cannot find and repair a loss.",
    "Run your migrations, or: reliamq declare",
    Severity.RISKS,
    problem="tables are missing ({found})",
)
NO_WORKER = Rule(
    "number of workers",
    1,
    "The group's messages wait on the broker, and its schedules and timeouts do not run.",
    "Start 'reliamq run', and check its options --group and --topic.",
    Severity.NOTE,
    problem="no worker is running",
)
NO_RELAY = Rule(
    "age of the oldest unsent message",
    "less than a minute",
    "No relay is running, or the relays cannot publish or keep up.",
    "Start 'reliamq relay' on two machines, or read the logs of the running relays.",
    Severity.NOTE,
    problem="a message has been unsent for more than a minute",
)
UNVERIFIED_GROUP = Rule(
    "record of handled messages",
    "readable",
    "This application can neither find nor repair a message that the group has lost.",
    "If this application publishes to the topic, list each consuming service in the setting services, and start it.",
    Severity.UNSEEN,
    problem="the record of handled messages is {found}",
)


async def audit_processes(app: Reliamq) -> Sequence[Finding]:
    """Check what is running now, without changing anything. A check that fails is a finding."""
    audit = Audit(Durability.REPLICATED)
    for name, check in (("workers", _check_workers), ("tables, relays and services", _check_databases)):
        try:
            await check(audit, app)
        except (ReliamqError, SQLAlchemyError, OSError) as error:
            _report_unreadable(audit, name, error)

    return audit.findings


async def _check_workers(audit: Audit, app: Reliamq) -> None:
    async with brokers_of(app.backend).open_status(app.specs()) as read_status:
        status = await read_status()

    for broker, error in status.errors.items():
        _report_unreadable(audit, f"workers on broker '{broker}'", error)
    if status.groups is None:
        problem = "it does not report the number of workers"
        audit.unseen(
            "broker", NO_WORKER.setting, "not reported", "Check that every group has a worker.", problem=problem
        )

    for group in status.groups or ():
        if not group.members:
            audit.say(NO_WORKER, f"group '{group.group}' of topic '{group.topic}'", "0")


async def _check_databases(audit: Audit, app: Reliamq) -> None:
    if missing := await find_missing_tables(app):
        names = [table.name if table.tenant is None else f"{table.name} of {table.tenant}" for table in missing]
        audit.say(MISSING_TABLES, "database", names_of(names))
        return  # the other checks read these tables

    await _check_relays(audit, app)
    await _check_services(audit, app)


async def _check_relays(audit: Audit, app: Reliamq) -> None:
    async with databases_of(app) as databases:
        outboxes = await read_outbox_statuses(databases)

    for tenant, outbox in outboxes.items():
        subject = "outbox" if tenant is None else f"outbox of tenant '{tenant}'"
        if isinstance(outbox, Exception):
            _report_unreadable(audit, subject, outbox)
        elif (outbox.oldest_seconds or 0) > UNATTENDED_SECONDS:
            audit.say(NO_RELAY, subject, "more than a minute")


async def _check_services(audit: Audit, app: Reliamq) -> None:
    context = Internals(app).history.snapshot()
    topics = [topic for topic in context.topics if not context.is_external(topic)]

    async with open_tracker(context) as tracker:
        tenants = (await tracker.sources.tenants())[:1]  # all tenants have the same groups and services
        unchecked = [
            entry for tenant in tenants for topic in topics for entry in await tracker.unchecked(tenant, topic)
        ]

    for entry in unchecked:
        groups = "groups" if entry.group is None else f"group '{entry.group}'"
        audit.say(UNVERIFIED_GROUP, f"{groups} of topic '{entry.topic}'", f"unknown ({entry.reason})")


def _report_unreadable(audit: Audit, subject: str, error: Exception) -> None:
    cause = summarize_error(error)
    problem = f"the check failed ({cause})"
    audit.unseen(subject, "state", f"unknown ({cause})", "Remove the cause, and audit again.", problem=problem)
