"""Identifies findings by a code, so that the core does not depend on their wording.

`Finding` is part of the backend interface and of the JSON output, so the code is not one of its fields. The core's
checks attach it with `with_code`, and `tag_of` derives it for a backend's finding. The finding of an audit rule
needs no code, because its `setting` identifies it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import InitVar, asdict, dataclass, fields
from enum import Enum, auto

from reliamq.runtime.waits import Reason
from reliamq.spi import Finding, Severity

__all__ = ["Code", "Tag", "tag_of", "with_code", "worst_first"]


class Code(Enum):
    """What a finding reports, unless it is a `Reason` for which processes wait."""

    FAILED_CHECK = auto()
    ENVIRONMENT_MARK = auto()
    FORMER_BROKER = auto()
    FORMER_NAME = auto()
    STRANDED_ROWS = auto()
    DIFFERENT_KEYS = auto()
    SHARED_GROUP = auto()
    RETIRED_GROUP = auto()
    REMOVED_HANDLER = auto()
    IGNORED_START = auto()
    RECOVERY = auto()
    SERVICE_STARTING = auto()

    # Of backends
    UNDECLARED = auto()
    TOO_FEW_PARTITIONS = auto()
    FIXED_BY_COMMAND = auto()
    OTHER = auto()


@dataclass(frozen=True, slots=True)
class Tag:
    """The code of a finding, and the topic and the group that it is about, if any."""

    code: Code | Reason
    topic: str | None = None
    group: str | None = None


@dataclass(frozen=True, eq=False, kw_only=True)
class _TaggedFinding(Finding):
    """A finding of the core. Its tag is no field, so `asdict` and equality ignore it, while `replace` keeps it."""

    tag: InitVar[Tag | None] = None

    def __post_init__(self, tag: Tag | None) -> None:
        object.__setattr__(self, "tag", tag)

    def __eq__(self, other: object) -> bool:
        compared = (field.name for field in fields(Finding) if field.compare)
        return isinstance(other, Finding) and all(getattr(self, name) == getattr(other, name) for name in compared)

    __hash__ = Finding.__hash__


def with_code(finding: Finding, code: Code | Reason, topic: str | None = None, group: str | None = None) -> Finding:
    """Return an equal finding that has a tag."""
    return _TaggedFinding(**asdict(finding), tag=Tag(code, topic, group))


def tag_of(finding: Finding) -> Tag:
    """Return the tag of any finding."""
    return getattr(finding, "tag", None) or _derive_tag(finding)


def _derive_tag(finding: Finding) -> Tag:
    """Recognize the forms that "Write a backend" prescribes. A backend has no other way to mark a finding."""
    if finding.found == "missing" and finding.promise != "C13":  # reliamq never declares an external topic
        kind, _, name = finding.subject.partition(" ")
        return Tag(Code.UNDECLARED, name if kind == "topic" else None)
    if "repartition" in finding.fix:
        return Tag(Code.TOO_FEW_PARTITIONS)
    return Tag(Code.FIXED_BY_COMMAND if "MODULE:APP" in finding.fix else Code.OTHER)


def worst_first(findings: Iterable[Finding]) -> list[Finding]:
    return sorted(findings, key=lambda finding: list(Severity).index(finding.severity))
