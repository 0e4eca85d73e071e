"""Logs what the audit of the broker found when an application started."""

from __future__ import annotations

import logging
import os
from collections import Counter
from collections.abc import Sequence

from reliamq.spi import WORKER_NUMBER, Durability, Finding, Severity

__all__ = ["log_findings"]

logger = logging.getLogger("reliamq")


def log_findings(findings: Sequence[Finding], durability: Durability, broker: str = "this broker") -> None:
    """Log what the audit found, and warn if messages may be lost.  Of several workers only the first does that."""
    if os.environ.get(WORKER_NUMBER, "0") == "0":
        for finding in findings:
            if finding.promise == "C13":  # the user cannot mend another program's topic, and must know
                logger.log(logging.INFO if finding.severity is Severity.NOTE else logging.WARNING, "%s", finding)
        _sum_up([finding for finding in findings if finding.promise != "C13"])
        if durability is Durability.DEVELOPMENT:
            logger.warning("durability = development: messages on %s can be lost", broker)


def _sum_up(findings: Sequence[Finding]) -> None:
    """Log one line that says how many findings there are, and shows the first one that somebody must act on."""
    counts = Counter(str(finding.severity) for finding in findings)
    summary = ", ".join(f"{count} {severity}" for severity, count in counts.items())
    hint = "why, and what to do: reliamq audit MODULE:APP"
    for finding in findings:
        if finding.severity is not Severity.NOTE or "MODULE:APP" in finding.fix:  # a command of reliamq mends it
            fact = f"{finding.subject}: {finding.setting} is {finding.found}, required {finding.required}"
            logger.warning("the audit of the broker found %s, such as %s; %s", summary, fact, hint)
            return
    if findings:
        logger.info("the audit of the broker found %s; %s", summary, hint)
