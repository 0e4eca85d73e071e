"""Repeats the audit in the background, for the overview."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import anyio

from reliamq.app import Reliamq
from reliamq.history.storage.store import RESTART_SECONDS
from reliamq.monitoring.findings import merge_findings
from reliamq.operations.audit import audit_all
from reliamq.parts._finding_codes import Code, tag_of, worst_first
from reliamq.runtime.polling import poll
from reliamq.spi import Finding
from reliamq.ui.background import BackgroundTasks, with_grace_period

__all__ = ["AuditPoller"]

AUDIT_SECONDS = 300.0
EARLY_AUDIT_SECONDS = (15.0, 45.0)
"""The first intervals, because workers that start with the dashboard have yet to declare their new groups."""
AUDIT_TIMEOUT_SECONDS = 300.0
RETRY_SECONDS = 10.0


class AuditPoller:
    """Keeps the latest findings, worst first, or the error. The result is None until the first audit has ended."""

    def __init__(self, app: Reliamq, background: BackgroundTasks) -> None:
        self.result: Sequence[Finding] | Exception | None = None
        self.has_result = asyncio.Event()
        self._app = app
        self._restart_since: float | None = None
        self._early_audits = iter(EARLY_AUDIT_SECONDS)

        background.start(poll(self._audit, AUDIT_SECONDS, self._on_audit_error))

    async def _audit(self) -> float:
        """Run the audit, and return the seconds until the next one."""
        async with asyncio.timeout(AUDIT_TIMEOUT_SECONDS):
            findings = await with_grace_period(audit_all(self._app))

        is_restart = self._track_restart(findings)
        if is_restart and isinstance(self.result, Sequence):  # the last result for that service stays
            self.result = merge_findings([finding for finding in findings if not _may_be_restart(finding)], self.result)
        else:
            self.result = worst_first(findings)

        self.has_result.set()
        return RETRY_SECONDS if is_restart else next(self._early_audits, AUDIT_SECONDS)

    def _track_restart(self, findings: Sequence[Finding]) -> bool:
        """Return whether another service has been unavailable for so short a time that it may be restarting."""
        if not any(map(_may_be_restart, findings)):
            self._restart_since = None
            return False

        if self._restart_since is None:
            self._restart_since = anyio.current_time()
        return anyio.current_time() - self._restart_since < RESTART_SECONDS

    def _on_audit_error(self, error: Exception) -> float:
        """Show the error on the page, and retry early."""
        self.result = error
        self.has_result.set()
        return RETRY_SECONDS


def _may_be_restart(finding: Finding) -> bool:
    return tag_of(finding).code is Code.SERVICE_STARTING
