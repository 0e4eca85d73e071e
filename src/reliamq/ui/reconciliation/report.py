"""Selects a page of the affected messages."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

from pydantic import Field

from reliamq.history.results import ReconciliationStatus
from reliamq.ui.params import paginate
from reliamq.ui.reconciliation.cache import CheckParams, CheckState
from reliamq.ui.reconciliation.check import AffectedMessages, CheckResult, State
from reliamq.ui.reconciliation.summary import CheckSummary

__all__ = ["ReconciliationReport", "ReportParams", "build_report"]

LISTS_PER_PAGE = 25
EXAMPLE_IDS = 6


class ReportParams(CheckParams):
    state: Literal[State, ""] = Field(default="", description="As in the status, unknown includes diverged.")
    topic: str = Field(default="", max_length=1000)
    group: str = Field(default="", max_length=1000)
    tenant: str = Field(default="", max_length=100)
    page: int = Field(default=1, ge=1)

    def matches(self, entry: AffectedMessages) -> bool:
        return (
            (self.state in ("", entry.state) or (self.state, entry.state) == ("unknown", "diverged"))
            and self.topic in ("", entry.topic)
            and self.group in ("", entry.group)
            and self.tenant in ("", entry.tenant)
        )


@dataclass(frozen=True, slots=True)
class ReconciliationReport:
    """The result of the last check of all kept messages. The filters apply only to `affected`.

    Attributes:
        continuous: The latest result of continuous reconciliation, which needs no check.
        summary: Null until a check has succeeded.
        is_verified: Whether the result is current, and no message is missing, unknown, diverged, pending or dead.
        repairable: The number of messages that a repair would send.
        affected: Each list has only a few ids, unless the filters name a topic and select a single group.
    """

    check: CheckState
    continuous: ReconciliationStatus | None
    summary: CheckSummary | None = None
    is_verified: bool = False
    repairable: int = 0
    affected: Sequence[AffectedMessages] = ()
    page: int = 1
    pages: int = 1


def build_report(
    check: CheckState, result: CheckResult | None, continuous: ReconciliationStatus | None, params: ReportParams
) -> ReconciliationReport:
    """Return the page that the parameters select."""
    if result is None:
        return ReconciliationReport(check, continuous)

    matching = [entry for entry in result.affected if params.matches(entry)]
    shown, page, pages = paginate(matching, params.page, LISTS_PER_PAGE)
    if not params.topic or len({(entry.tenant, entry.group) for entry in matching}) > 1:
        shown = [replace(entry, ids=entry.ids[:EXAMPLE_IDS]) for entry in shown]

    is_verified = result.summary.is_verified and not (check.is_outdated or check.is_checking)
    return ReconciliationReport(check, continuous, result.summary, is_verified, result.plan.count, shown, page, pages)
