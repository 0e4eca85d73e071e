"""Renders the reasons to wait, for the troubleshooting page."""

from __future__ import annotations

from docs.tools.markup import table

from reliamq.runtime.waits import Reason, Scope


def render(argument: str) -> str:
    """Return a table with a row for each code, grouped by scope."""
    reasons = sorted(Reason, key=lambda reason: list(Scope).index(reason.value.scope))
    return table(["Code", "Scope", "Ready", "Message", "Ends when"], map(_row, reasons))


def _row(reason: Reason) -> list[str]:
    definition = reason.value
    is_ready = "yes" if definition.is_ready else "no"
    message = definition.cause.format("…").partition(";")[0]
    return [f"`{reason.code}`", definition.scope, is_ready, "Varies" if message == "…" else message, definition.until]
