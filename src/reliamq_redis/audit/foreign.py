"""The audit of another program's stream: whether its owner removes entries before a group has finished them (C13)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from reliamq.spi import Finding, Severity, TopicSpec
from reliamq_redis.audit import rules
from reliamq_redis.audit.questions import Questions
from reliamq_redis.audit.topic import GONE, Stream, read_stream, unread_entries
from reliamq_redis.catalog.names import ShareKeys

__all__ = ["audit_foreign"]

CHECK = "If the other program has, check the name of the topic and the number of the database."
WHY = "Redis removes such entries whether or not a group has finished them, and then they are lost."
FIX = "Let its owner keep more than a worker can fall behind in its longest outage, and alert on the group's backlog."


async def audit_foreign(questions: Questions, spec: TopicSpec) -> Sequence[Finding]:
    """Return what cannot be promised on a stream.  Raises redis-py's errors."""
    expires = await questions.of_key(spec.name, "PTTL", spec.name)
    if expires == GONE:
        return [_finding(spec, Severity.NOTE, "key", "missing", "there", "Nobody has written to it.", CHECK)]
    if (stream := await read_stream(questions, spec.name)) is None:
        fix = "Let this user ask for +pttl +xinfo|stream +xinfo|groups on its key."
        return [_finding(spec, Severity.UNSEEN, "MAXLEN", "not told", "none", WHY, fix)]
    why = "The whole stream goes then, with what is not finished."
    expiry = _finding(spec, Severity.RISKS, "EXPIRE", "set", "none", why, "Ask its owner to PERSIST it.")
    return [_trimming(spec, stream), *_losses(spec, stream), *([expiry] if (expires or 0) > 0 else [])]


def _trimming(spec: TopicSpec, stream: Stream) -> Finding:
    """Say whether the owner trims the stream.  MAXLEN is an argument of commands, so only its effect shows."""
    added, length, setting = stream.info.get("entries-added"), stream.info["length"], "MAXLEN, XTRIM or XDEL"
    if stream.generated == (0, 0):  # a start has made it, perhaps under a wrong name
        return _finding(spec, Severity.RISKS, "entries", "none so far", "some", "Nobody has written to it.", CHECK)
    if added is None:
        return _finding(spec, Severity.UNSEEN, setting, "not told before Redis 7", "none", WHY, FIX)
    if added > length:
        found = f"in use ({length} of {added} entries are left)"
        return _finding(spec, Severity.RISKS, setting, found, "none", WHY, FIX)
    return _finding(spec, Severity.NOTE, setting, "not in use so far", "none", WHY, FIX)


def _losses(spec: TopicSpec, stream: Stream) -> Iterator[Finding]:
    for group in spec.groups:
        consumers = ShareKeys(spec.name, 0, group.name, foreign=True).consumers
        if consumers in stream.groups and unread_entries(stream, consumers) == rules.REMOVED:
            yield _finding(spec, Severity.RISKS, f"what group {group.name} had not read", "removed", "kept", WHY, FIX)


def _finding(spec: TopicSpec, severity: Severity, setting: str, found: str, needed: str, why: str, fix: str) -> Finding:
    return Finding(severity, f"stream {spec.name}", setting, found, needed, why, fix, "C13")
