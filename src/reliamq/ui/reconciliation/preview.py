"""The preview of a repair, and the request that confirms it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Self

from pydantic import AwareDatetime, Field, model_validator

from reliamq.ui.params import Params
from reliamq.ui.reconciliation.cache import CheckState
from reliamq.ui.reconciliation.check import CheckResult
from reliamq.ui.reconciliation.plan import APPROVAL_PATTERN, RepairPlan
from reliamq.ui.reconciliation.summary import CheckSummary

__all__ = ["RepairOrder", "RepairPreview", "preview_repair"]


class RepairOrder(Params):
    """Confirms the preview of a repair."""

    max_body_bytes: ClassVar[int] = 2_000_000  # about 20 bytes for each affected group of each tenant

    approval: str = Field(pattern=APPROVAL_PATTERN, description="From the preview.")
    until: AwareDatetime = Field(description="From the preview's plan. Later messages are not sent.")
    is_prepared: bool = Field(default=False, description="Confirms the recovery steps that precede a repair.")

    @model_validator(mode="after")
    def _check_prepared(self) -> Self:
        if not self.is_prepared:
            raise ValueError("finish any restore and advance its sequences first, and confirm that with 'is_prepared'")
        return self


@dataclass(frozen=True, slots=True)
class RepairPreview:
    """What a repair would send, for all topics and tenants.

    Attributes:
        plan: Null while a check runs, or if it has failed.
        approval: Starts the repair in `POST repair`. Null if there is nothing to send, or the repair is refused.
        refusal: Why this process may not repair.
    """

    check: CheckState
    summary: CheckSummary | None = None
    plan: RepairPlan | None = None
    approval: str | None = None
    refusal: str = ""


def preview_repair(check: CheckState, result: CheckResult | None) -> RepairPreview:
    """Return the preview for the last check."""
    if result is None or check.is_checking:
        return RepairPreview(check)

    approval = result.plan.approval() if result.plan.groups and not result.refusal else None
    return RepairPreview(check, result.summary, result.plan, approval, result.refusal)
