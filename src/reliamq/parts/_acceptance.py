"""Names the findings of an audit, and applies the setting `accepted_findings`.

A name is `SEVERITY:RESOURCE:SETTING`, such as `risks:topic-orders:retention.ms`. It includes the severity, so that a
finding is reported again when it gets worse. Operators store names in their settings, so the `subject` and `setting` of
a released finding must not be reworded.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from difflib import get_close_matches

from reliamq.spi import Finding, Severity

__all__ = ["apply_acceptance", "find_unused_names", "log_finding", "proxy_statement", "statement"]

BROKER_LABELS = re.compile(r"(?:broker 'default', )?(?P<labels>(?:broker '[^']+', |the \w+ broker, )*)")
"""The default broker has no label in a name, so that adding a second broker changes no name."""
SERVERS = re.compile(r"(cluster|node|replica|sentinel|server)s? |(broker)s? \d")
"""A broker's servers are named without their addresses, which a failover changes."""
URL = re.compile(r"[\w+]+://(?:[^?\s]*@)?(?P<place>[^?\s]*)(?P<query>\S*)")
ADDRESS_PARAMETER = re.compile(r"[?&](?:host|port|unix_socket|service|dbname)=([^&]*)")


def apply_acceptance(findings: Iterable[Finding], accepted: Collection[str]) -> list[Finding]:
    """Name the findings, and give those with an accepted name the severity `ACCEPTED`. This is idempotent.

    The subjects must already have the labels of their brokers.
    """
    return [_review(finding, accepted) for finding in findings]


def _review(finding: Finding, accepted: Collection[str]) -> Finding:
    # Startup must wait for a recovering broker, and cannot continue with a topic that it has failed to declare
    is_blocking = finding.severity is Severity.LOSES and (finding.passing or finding.promise == "S1")
    if is_blocking or finding.severity is Severity.ACCEPTED:
        return finding

    name = f"{finding.severity.name.lower()}:{_slug(_resource_of(finding.subject))}:{_slug(finding.setting)}"
    return replace(finding, name=name, severity=Severity.ACCEPTED if name in accepted else finding.severity)


def _resource_of(subject: str) -> str:
    _, labels, resource = BROKER_LABELS.split(subject, maxsplit=1)
    if servers := SERVERS.match(resource):
        return f"{labels}{servers[1] or servers[2]}"
    return f"{labels}{URL.sub(_address_of, resource)}"


def _address_of(url: re.Match[str]) -> str:
    """Return where a URL leads, without its driver, user and options."""
    return "/".join([*ADDRESS_PARAMETER.findall(url["query"]), url["place"]])


def _slug(text: str) -> str:
    """Replace the characters that would need quoting in a shell or in a comma-separated list."""
    parts = [re.sub(r"[^\w.:/%-]+", "-", part).strip("-") for part in text.split(",")]
    return "/".join(parts)


def find_unused_names(findings: Sequence[Finding], accepted: Iterable[str]) -> list[Finding]:
    """Return a note for each accepted name that none of the findings of a complete audit has."""
    used = {finding.name for finding in findings}
    candidates = {finding.name.lower(): finding.name for finding in findings if finding.severity != Severity.ACCEPTED}
    why = "No finding has this name, so it is misspelled, or its finding has changed or is gone."

    notes = []
    for name in sorted(set(accepted) - used):
        similar = get_close_matches(name.lower(), candidates, n=1, cutoff=0.8)
        fix = f"Remove it, or replace it with {candidates[similar[0]]}" if similar else "Remove it."
        problem = "it has no effect"
        notes.append(
            Finding(Severity.NOTE, f"accepted finding {name}", "name", "unused", "in use", why, fix, problem=problem)
        )
    return notes


def log_finding(logger: logging.Logger, level: int, finding: Finding, accepted: Collection[str]) -> None:
    """Log a finding at `level`, or at most at INFO if it is accepted."""
    if _review(finding, accepted).severity is Severity.ACCEPTED:
        logger.log(min(level, logging.INFO), "accepted: %s", finding)
    else:
        logger.log(level, "%s", finding)


def statement(subject: str, parameter: str, claim: str, consequence: str) -> Finding:
    """Return the finding for a parameter of a URL by which the operator states what reliamq cannot verify."""
    why = f"reliamq cannot verify that. {consequence}"
    problem = f"{parameter} states that there is {claim}"
    return Finding(
        Severity.ACCEPTED,
        subject,
        parameter,
        "stated",
        claim,
        why,
        f"If in doubt, remove {parameter}.",
        problem=problem,
    )


def proxy_statement(subject: str) -> Finding:
    """Return the finding for `proxy_keeps_sessions`."""
    consequence = "Behind a pooler in transaction mode, settings and locks would reach other clients."
    return statement(subject, "proxy_keeps_sessions", "a separate session for each connection", consequence)
