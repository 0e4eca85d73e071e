"""Reports, before any loss, the settings with which a loss could not be repaired."""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncIterator, Iterator, Sequence
from datetime import timedelta

from sqlalchemy import select

from reliamq.history.context import HistoryContext
from reliamq.history.storage.sources import MissingFile, RemoteSource, require_file
from reliamq.history.tracking.groups import PROOFS
from reliamq.history.tracking.reader import DATABASE_ERRORS, ServiceReader
from reliamq.history.tracking.tracker import Tracker, open_tracker
from reliamq.outbox.table import outbox_tables
from reliamq.parts._acceptance import apply_acceptance, log_finding
from reliamq.parts._finding_codes import Code, with_code
from reliamq.runtime.errors import summarize_error
from reliamq.runtime.text import describe_duration
from reliamq.settings.durations import as_setting
from reliamq.spi import WORKER_NUMBER, Finding, Severity

__all__ = ["audit_recovery", "warn_at_startup"]

logger = logging.getLogger("reliamq.recovery")

AWAIT_START = "Audit again when the services have started."
NOT_KEPT = Finding(
    Severity.RISKS,
    "recovery",
    "outbox.keep",
    "0",
    "more than 0",
    "Sent messages are not kept, so a loss in a restore or a failover of the broker or a database cannot be repaired.",
    'Set profile = "production" here, and in each service whose messages this application consumes.',
    "O7",
)
ONLY_CONSUMES = Finding(
    Severity.UNSEEN,
    "recovery",
    "outbox.keep of the publishers",
    "unknown",
    "more than 0",
    "This application has handled messages, but its outbox has kept none. Only their publisher can repair a loss.",
    'In each publisher, use outbox.add, set profile = "production", and list this application in the setting services.',
    "O7",
    problem="it is unknown whether the publishers keep their sent messages",
)


async def warn_at_startup(context: HistoryContext) -> None:
    """Log the risks of an application that has a database. An explicit `outbox.keep = 0` accepts its risk."""
    settings = context.settings
    if os.environ.get(WORKER_NUMBER, "0") != "0" or not context.backend.capabilities.shared_between_processes:
        return

    if not settings.outbox.keep and "keep" not in settings.outbox.model_fields_set:
        (finding,) = apply_acceptance([NOT_KEPT], settings.accepted_findings)
        if finding.severity is Severity.ACCEPTED:
            logger.info("accepted: %s", finding)
        else:
            logger.warning("%s %s To accept the risk, set outbox.keep = 0.", NOT_KEPT.why, NOT_KEPT.fix)
    elif settings.outbox.keep and settings.services:
        for finding in await audit_recovery(context):
            # A service that cannot be read may just be starting too
            level = logging.WARNING if finding.severity is Severity.RISKS else logging.DEBUG
            log_finding(logger, level, finding, settings.accepted_findings)


async def audit_recovery(context: HistoryContext) -> Sequence[Finding]:
    """Return the findings for an application that has a database. None of them fails an audit."""
    findings = [] if context.settings.outbox.keep else [with_code(NOT_KEPT, Code.RECOVERY)]
    if findings and not any(service.token for service in context.settings.services.values()):
        return findings

    try:
        async with open_tracker(context) as tracker:
            return findings + [finding async for finding in _audit_databases(context, tracker)]
    except DATABASE_ERRORS as error:
        if findings or not context.settings.services:
            return findings  # the database has its own audit
        return [_unseen(summarize_error(error), may_be_starting=isinstance(error, MissingFile))]


async def _audit_databases(context: HistoryContext, tracker: Tracker) -> AsyncIterator[Finding]:
    for tenant in (await tracker.sources.tenants())[:1]:  # all tenants have the same settings
        source = await tracker.sources.own(tenant)
        require_file(source.engine.url)
        own, *services = await tracker.readers(tenant)

        for service in services:
            if isinstance(service.source, RemoteSource) and service.source.client.has_user_token:
                yield _user_token(service.source.service)
        if not context.settings.outbox.keep:
            return

        for service in services:
            for finding in _audit_service(context, service):
                yield finding

        if await _has_processed_any(context, own):
            async with source.reading.connect() as connection:
                position = await connection.scalar(select(outbox_tables(source.tables).sent.c.position).limit(1))
            if position is None:
                yield with_code(ONLY_CONSUMES, Code.RECOVERY)


async def _has_processed_any(context: HistoryContext, reader: ServiceReader) -> bool:
    for handler in context.handlers:
        if await reader.has_processed_any(handler.topic.name, handler.group, handler.message_type):
            return True
    return False


def _audit_service(context: HistoryContext, service: ServiceReader) -> Iterator[Finding]:
    if service.problem is not None or not service.groups.rows:
        reason = service.problem or f"{service.name} has not recorded its groups"
        yield _unseen(reason, may_be_starting=service.is_unavailable or service.is_unprepared)
        return

    current = service.groups.current_handlers
    windows = [row.evidence_seconds for row in current if row.topic in context.topics and row.evidence in PROOFS]

    keep = context.settings.outbox.keep
    if windows and (window := timedelta(seconds=min(windows))) < keep:
        advised = as_setting(keep + context.settings.worker.replay_horizon + timedelta(days=1))
        yield Finding(
            Severity.RISKS,
            f"service '{service.source.service}'",
            "worker.processed_window",
            describe_duration(window),
            f"more than this application's outbox.keep of {describe_duration(keep)}",
            "Its inbox forgets messages that are still kept here, so a loss of the older ones cannot be repaired.",
            f"Set worker.processed_window = {advised} in that service, or reduce outbox.keep.",
            "I5",
        )


def _user_token(service: str) -> Finding:
    return Finding(
        Severity.NOTE,
        f"service '{service}'",
        "token",
        "a reader's or an operator's token",
        "its peer token",
        "The token lets this application read that service's message bodies, and an operator's also permits changes.",
        "In that service, move the token to ui.peer_token, which needs version 0.4 or newer. "
        f"If other clients use it too, create a new one for ui.peer_token and services.{service}.token.",
    )


def _unseen(reason: str, *, may_be_starting: bool) -> Finding:
    finding = Finding(
        Severity.UNSEEN,
        "recovery",
        "worker.processed_window of the listed services",
        f"unknown ({reason})",
        "more than outbox.keep",
        "A loss cannot be repaired while the records of a listed service cannot be read.",
        AWAIT_START if may_be_starting else "Check that service and its entry in services, and audit again.",
        "I5",
        problem=f"the listed services could not be checked ({reason})",
    )
    return with_code(finding, Code.SERVICE_STARTING if may_be_starting else Code.RECOVERY)
