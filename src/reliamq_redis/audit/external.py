"""Audits an external stream: whether its owner removes entries before a group has acknowledged them (C13)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from reliamq.spi import Finding, Severity, TopicSpec
from reliamq_redis.audit import rules
from reliamq_redis.audit.inspector import Inspector
from reliamq_redis.audit.topic import KEY_MISSING, StreamInfo, read_stream, unread_entries
from reliamq_redis.catalog.names import PartitionKeys

__all__ = ["audit_external"]

NEVER_WRITTEN = "No entry has been written to the stream."
CHECK_NAME = "If its producer is already writing, check the topic name and the database number."
TRIM_WHY = "Redis removes such entries whether or not a group has acknowledged them, so they can be lost."
TRIM_FIX = "Have its owner retain more entries than the longest consumer outage builds up, and alert on consumer lag."


async def audit_external(inspector: Inspector, spec: TopicSpec) -> Sequence[Finding]:
    """Return the findings about an external stream. Raises one of `CLIENT_ERRORS` if a request fails."""
    ttl = await inspector.query_key(spec.name, "PTTL", spec.name)
    if ttl == KEY_MISSING:
        problem = "it does not exist"
        return [_finding(spec, Severity.NOTE, "key", "missing", "present", NEVER_WRITTEN, CHECK_NAME, problem=problem)]

    stream = await read_stream(inspector, spec.name)
    if stream is None:
        fix = "Grant this user +pttl +xinfo|stream +xinfo|groups on the stream's key."
        problem = "it could not be checked for trimming"
        return [_finding(spec, Severity.UNSEEN, "MAXLEN", "not reported", "none", TRIM_WHY, fix, problem=problem)]

    findings = [_check_trimming(spec, stream), *_check_losses(spec, stream)]
    if (ttl or 0) > 0:
        why = "The whole stream is deleted when the key expires, including unacknowledged entries."
        problem = "it is set to expire"
        findings.append(
            _finding(
                spec, Severity.RISKS, "EXPIRE", "set", "none", why, "Ask its owner to PERSIST it.", problem=problem
            )
        )
    return findings


def _check_trimming(spec: TopicSpec, stream: StreamInfo) -> Finding:
    """Report whether the owner trims the stream. `MAXLEN` is a command argument, so only its effect is visible."""
    added = stream.info.get("entries-added")
    length = stream.info["length"]
    setting = "MAXLEN, XTRIM or XDEL"

    if stream.last_generated == (0, 0):  # reliamq created it at startup, possibly under a wrong name
        problem = "it has always been empty"
        return _finding(
            spec, Severity.RISKS, "entries", "none so far", "some", NEVER_WRITTEN, CHECK_NAME, problem=problem
        )
    if added is None:
        problem = "trimming cannot be detected before Redis 7"
        return _finding(
            spec, Severity.UNSEEN, setting, "not reported before Redis 7", "none", TRIM_WHY, TRIM_FIX, problem=problem
        )
    if added > length:
        found = f"in use ({length} of {added} entries are left)"
        problem = f"its owner removes entries ({length} of {added} are left)"
        return _finding(spec, Severity.RISKS, setting, found, "none", TRIM_WHY, TRIM_FIX, problem=problem)
    problem = "its owner can remove entries with MAXLEN, XTRIM or XDEL, but has not done so yet"
    return _finding(spec, Severity.NOTE, setting, "not in use so far", "none", TRIM_WHY, TRIM_FIX, problem=problem)


def _check_losses(spec: TopicSpec, stream: StreamInfo) -> Iterator[Finding]:
    for group in spec.groups:
        name = PartitionKeys(spec.name, 0, group.name, is_external=True).consumer_group
        if name in stream.groups and unread_entries(stream, name) == rules.REMOVED:
            setting = f"what group {group.name} had not read"
            problem = f"entries were removed before group {group.name} read them"
            yield _finding(spec, Severity.RISKS, setting, "removed", "kept", TRIM_WHY, TRIM_FIX, problem=problem)


def _finding(
    spec: TopicSpec, severity: Severity, setting: str, found: str, needed: str, why: str, fix: str, *, problem: str
) -> Finding:
    return Finding(severity, f"stream {spec.name}", setting, found, needed, why, fix, "C13", problem=problem)
