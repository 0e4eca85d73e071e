"""Describes what a repair would do, and compares that with what an operator has approved.

The approval travels with the request, so any process of the service can run the repair that another has previewed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from reliamq.history.reconciliation.reconciler import Reconciler
from reliamq.history.results import GroupTotals
from reliamq.spi import ReliamqError
from reliamq.ui.text import short_hash

__all__ = ["APPROVAL_PATTERN", "RepairPlan", "group_ref", "parse_approval", "plan_repair"]

APPROVAL_PATTERN = r"^([0-9a-f]{16}-[0-9]{1,15}\.)+$"
"""The hash of each group with its number of messages, and the hash of each warning with a zero."""
PRESUMED = (
    "some of these messages may only be waiting for a retry, which the broker cannot list; such a message runs early, "
    "and takes effect once"
)
INCOMPLETE = "a server could not be read, so more messages may be missing than this repair sends"


@dataclass(frozen=True, slots=True)
class PlannedGroup:
    """The number of messages that a repair sends to one consumer group."""

    service: str | None
    tenant: str | None
    topic: str
    group: str
    count: int


@dataclass(frozen=True, slots=True)
class RepairPlan:
    """What a repair would do.

    Attributes:
        until: Messages that were sent later are left out.
        unsent: The number of unknown messages, and of missing ones without a known id. A repair sends neither.
    """

    until: datetime
    groups: Sequence[PlannedGroup]
    warnings: Sequence[str]
    unsent: int

    @property
    def count(self) -> int:
        return sum(group.count for group in self.groups)

    def approval(self) -> str:
        """Return the text with which a request approves these groups, counts and warnings."""
        terms = [f"{group_ref(group)}-{group.count}." for group in self.groups]
        terms += [f"{short_hash(warning)}-0." for warning in self.warnings]
        return "".join(terms)

    def check_approved(self, approved: Mapping[str, int]) -> None:
        """Raise ReliamqError if a group would get more messages than the preview showed, or if a warning is new."""
        for group in self.groups:
            if group.count > (previewed := approved.get(group_ref(group), 0)):
                raise ReliamqError(
                    f"nothing was sent, because group '{group.group}' now misses {group.count} messages of topic "
                    f"'{group.topic}', and the preview showed {previewed}; preview the repair again"
                )

        for warning in self.warnings:
            if short_hash(warning) not in approved:
                raise ReliamqError(f"nothing was sent; preview the repair again, because a warning is new: {warning}")


async def plan_repair(reconciler: Reconciler) -> RepairPlan:
    """Prepare the repair after `Reconciler.examine`, and describe it."""
    certain = reconciler.missing
    warnings = list(await reconciler.prepare_repair())
    result = reconciler.result()
    if reconciler.missing > certain:
        warnings.append(PRESUMED)
    if not result.is_complete:
        warnings.append(INCOMPLETE)

    groups = [
        PlannedGroup(totals.service, totals.tenant, totals.topic, totals.group, count)
        for totals in result.groups
        if (count := reconciler.repairable(totals))
    ]
    unsent = result.missing - reconciler.missing + result.unknown - result.diverged
    return RepairPlan(result.until, groups, warnings, unsent)


def group_ref(group: PlannedGroup | GroupTotals) -> str:
    """Return the key of a group in an approval."""
    return short_hash(group.tenant, group.topic, group.group)


def parse_approval(text: str) -> Mapping[str, int]:
    """Return the counts by hash, for a text that matches `APPROVAL_PATTERN`."""
    terms = (term.split("-") for term in text.removesuffix(".").split("."))
    return {ref: int(count) for ref, count in terms}
