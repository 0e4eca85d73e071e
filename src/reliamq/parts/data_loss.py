"""Reports that a broker has lost confirmed data, in the same words for every backend (S5)."""

import logging
from datetime import UTC, datetime

__all__ = ["REPORT_INTERVAL_SECONDS", "report_data_loss"]

REPORT_INTERVAL_SECONDS = 30.0
"""One loss shows in many partitions. Callers report it at most once in this time."""
CLOCK_MARGIN_SECONDS = 60
"""The reported range starts this much earlier, because the clocks of workers, broker and database may differ."""


def report_data_loss(logger: logging.Logger, subject: str, evidence: str, *, since: float | None = None) -> None:
    """Log an error that names the affected time range and the command that sends the messages again.

    Args:
        logger: The logger of the caller.
        subject: What is affected, such as ``topic 'orders', group 'billing'``.
        evidence: What shows the loss.
        since: Unix time of the newest state that is known to have survived, or None if it is unknown.
    """
    if since is None:
        start = "an unknown time"
        command = "'reliamq outbox replay --since TIME', where TIME is earlier than the loss"
    else:
        start = _timestamp(datetime.fromtimestamp(since - CLOCK_MARGIN_SECONDS, UTC))
        command = f"'reliamq outbox replay --since {start}'"

    logger.error(
        "%s: the broker has lost data (restore, failover or power cut): %s. Messages that were confirmed between %s "
        "and %s may be lost. To send the outbox's messages again, run %s (requires outbox.keep)",
        subject,
        evidence,
        start,
        _timestamp(datetime.now(UTC)),
        command,
    )


def _timestamp(moment: datetime) -> str:
    return moment.strftime("%Y-%m-%dT%H:%M:%SZ")
