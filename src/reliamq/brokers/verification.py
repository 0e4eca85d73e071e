"""Determines how durable a broker must be, and rejects a weaker one before it receives a message (S3)."""

from __future__ import annotations

import logging
import os
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace

from reliamq.brokers.first_contact import require_checked
from reliamq.parts._acceptance import apply_acceptance
from reliamq.parts._finding_codes import Code, tag_of, worst_first
from reliamq.parts.rules import Audit
from reliamq.runtime.progress import reporting_progress
from reliamq.settings import Settings
from reliamq.spi import (
    WORKER_NUMBER,
    Backend,
    Capabilities,
    Durability,
    DurabilityError,
    Finding,
    NotPermitted,
    Severity,
    TopicSpec,
)

__all__ = ["default_durability", "describe_failed_audit", "label_findings", "required_durability", "verify_durability"]

logger = logging.getLogger("reliamq")

FIXED_BY_COMMAND = (Code.TOO_FEW_PARTITIONS, Code.FIXED_BY_COMMAND)
SEVERITY_PHRASES = {
    Severity.LOSES: ("setting that can lose messages", "settings that can lose messages"),
    Severity.RISKS: ("setting that puts messages at risk", "settings that put messages at risk"),
    Severity.UNSEEN: ("check that could not be made", "checks that could not be made"),
    Severity.NOTE: ("note", "notes"),
    Severity.ACCEPTED: ("accepted finding", "accepted findings"),
}


def default_durability(capabilities: Capabilities) -> Durability:
    """Return the durability that a broker must offer if the settings specify none."""
    if capabilities.default_durability is not None:
        return capabilities.default_durability
    return Durability.REPLICATED if capabilities.networked else capabilities.durability


def required_durability(backend: Backend, settings: Settings) -> Durability:
    """Return the durability that a broker must offer."""
    return default_durability(backend.capabilities) if settings.durability is None else settings.durability


async def verify_durability(
    backend: Backend,
    specs: Sequence[TopicSpec],
    settings: Settings,
    *,
    label: str | None = None,
    is_quiet: bool = False,
    must_declare: bool = True,
) -> None:
    """Declare the topics, audit the broker and log the findings.

    Args:
        backend: The broker.
        specs: Its topics.
        settings: The application's settings, with the required durability and the accepted findings.
        label: What findings call it, such as `broker 'events'`, if the application has several brokers.
        is_quiet: Whether to log no findings, as in a test, or if an earlier audit has already logged them.
        must_declare: If False, a user without the permission to declare relies on another process to do so.

    Raises:
        DurabilityError: The broker is less durable than required.
    """
    await require_checked(backend)

    required = required_durability(backend, settings)
    subject = "the topics" if label is None else f"the topics of {label}"
    async with backend.storage() as storage:
        async with reporting_progress(f"step 1 of 2: declaring {subject}", logger.info):
            try:
                found = list(await storage.declare(specs))
            except NotPermitted as error:
                if must_declare:
                    raise
                logger.warning("cannot declare %s, so another process must: %s", subject, error)
                found = []
        async with reporting_progress(f"step 2 of 2: auditing {subject}", logger.info):
            found += await storage.audit(specs)

        capabilities = backend.capabilities
        if not specs and default_durability(capabilities) < required <= capabilities.durability:
            # A relay without topics publishes too, and this broker offers such durability only on request
            probed = await storage.audit([TopicSpec("reliamq.durability", durability=required)])
            found += [finding for finding in probed if finding.severity is Severity.LOSES]

    labeled = found if label is None else label_findings(label, found)
    findings = apply_acceptance(dict.fromkeys(labeled), settings.accepted_findings)
    unsafe = [finding for finding in findings if finding.severity is Severity.LOSES]
    if unsafe and required > Durability.DEVELOPMENT:
        raise DurabilityError(unsafe)

    if os.environ.get(WORKER_NUMBER, "0") == "0" and not is_quiet:  # only the first of several worker processes logs
        _log_findings(findings)
        if required is Durability.DEVELOPMENT:
            logger.warning("durability = development: messages on %s can be lost", label or "this broker")


def label_findings(label: str, findings: Iterable[Finding]) -> Sequence[Finding]:
    """Prefix the subject of each finding with the label of its broker."""
    return [replace(finding, subject=f"{label}, {finding.subject}") for finding in findings]


def describe_failed_audit(label: str, error: Exception) -> Sequence[Finding]:
    """Return the findings for one of several brokers that could not be audited."""
    audit = Audit(Durability.REPLICATED)
    problem = f"it could not be audited ({error})"
    audit.unseen(label, "durability", f"unknown ({error})", "Audit it again when it is available.", problem=problem)
    return audit.findings


def _log_findings(findings: Sequence[Finding]) -> None:
    for finding in findings:
        if finding.severity is Severity.ACCEPTED:
            logger.info("accepted: %s", finding)
        elif finding.promise == "C13":  # the user cannot fix an external topic, but must know its limits
            logger.log(logging.INFO if finding.severity is Severity.NOTE else logging.WARNING, "%s", finding)

    _log_summary([finding for finding in findings if finding.promise != "C13"])


def _log_summary(findings: Sequence[Finding]) -> None:
    """Log one line with the number of findings and the most severe one that needs action."""
    if not findings:
        return

    summary = f"the audit of the broker found {_count_findings(findings)}"
    hint = "Run `reliamq audit MODULE:APP` for details and fixes"

    for finding in worst_first(findings):
        if finding.severity is Severity.ACCEPTED:
            continue
        if finding.severity is not Severity.NOTE or tag_of(finding).code in FIXED_BY_COMMAND:
            logger.warning("%s. Start with %s %s", summary, finding.summary, hint)
            return

    logger.info("%s. %s", summary, hint)


def _count_findings(findings: Sequence[Finding]) -> str:
    """Say how many findings there are of each severity, the most severe first."""
    counts = Counter(finding.severity for finding in findings)
    *others, last = [
        f"{counts[severity]} {singular if counts[severity] == 1 else plural}"
        for severity, (singular, plural) in SEVERITY_PHRASES.items()
        if counts[severity]
    ]
    return f"{', '.join(others)} and {last}" if others else last
