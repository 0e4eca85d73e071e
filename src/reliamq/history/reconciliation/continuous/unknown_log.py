"""Logs the unknown messages that continuous reconciliation finds, with the command that sends them again."""

from __future__ import annotations

import logging

from reliamq.history.resending.commands import advice_for_unknown, needs_confirmation
from reliamq.history.results import Reconciliation
from reliamq.runtime.log_throttle import LogThrottle

__all__ = ["UnknownLog"]

logger = logging.getLogger("reliamq.history")

INTERVAL_SECONDS = 3600.0


class UnknownLog:
    """Logs each group and cause once an hour, because some causes apply to every new message."""

    def __init__(self) -> None:
        self._throttle = LogThrottle(INTERVAL_SECONDS)

    def report(self, result: Reconciliation) -> None:
        """Log the unknown messages of one range. An unreadable server is left to the runner's own warning."""
        for totals in result.groups:
            names = {"tenant": totals.tenant, "topic": totals.topic, "group": totals.group}
            subject = ", ".join(f"{label} '{name}'" for label, name in names.items() if name)
            reasons = "; ".join(totals.unknown_reasons)

            if totals.diverged and self._throttle.admit(subject):
                logger.error(
                    "%s: %d sent messages of one time range have diverged: they were discarded as duplicates, although "
                    "their key or body differs. `reliamq reconcile --since all` lists them for a review",
                    subject,
                    totals.diverged,
                )

            if totals.replay_command is not None and self._throttle.admit((subject, reasons)):
                logger.log(
                    logging.WARNING if needs_confirmation(totals) else logging.INFO,  # such as a repeatable handler's
                    "%s: %d sent messages of one time range are unknown (%s). 'reliamq reconcile --since all' shows "
                    "all ranges. For this one, %s",
                    subject,
                    totals.unknown,
                    reasons,
                    advice_for_unknown(totals),
                )
