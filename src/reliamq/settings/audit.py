"""Reports the variables that have no effect, for the log, the audit and Django's checks."""

from __future__ import annotations

from collections.abc import Sequence

from reliamq.settings.model import Settings, overridden_variables
from reliamq.spi import Finding, Severity

__all__ = ["audit_variables"]


def audit_variables(settings: Settings) -> Sequence[Finding]:
    """Return a finding for each variable that code overrides. It shows neither value, because they may be secret."""
    return [
        Finding(
            Severity.RISKS,
            "settings",
            name,
            "overridden",
            "used or unset",
            "Settings(…) in the code, or Django's settings, have another value, which takes precedence.",
            "Remove the value from the code, or unset the variable.",
            problem=f"{name} in {source} has no effect",
        )
        for name, source in overridden_variables(settings).items()
    ]
