"""Renders the reasons to wait, for the troubleshooting page."""

from __future__ import annotations

from docs.tools.markup import table

from reliamq.runtime.waits import Reason, Scope


def render(argument: str) -> str:
    """Return a table with a row for each code, grouped by scope."""
    reasons = sorted(Reason, key=lambda reason: list(Scope).index(reason.value.scope))
    return table(["Code", "Scope", "Ready", "Ends when"], map(_row, reasons))


def _row(reason: Reason) -> list[str]:
    definition = reason.value
    return [f"`{reason.code}`", definition.scope, "yes" if definition.is_ready else "no", definition.until]
