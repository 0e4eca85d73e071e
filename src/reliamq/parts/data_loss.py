"""Reports that a broker or the database has lost confirmed data, in the same words for every backend (S5)."""

import logging
from dataclasses import dataclass
from datetime import UTC, datetime

__all__ = ["REPORT_INTERVAL_SECONDS", "DatabaseLoss", "report_data_loss", "report_database_loss"]

REPORT_INTERVAL_SECONDS = 30.0
"""One loss shows in many partitions. Callers report it at most once in this time."""
CLOCK_MARGIN_SECONDS = 60
"""The reported range starts this much earlier, because the clocks of workers, broker and database may differ."""


def report_data_loss(logger: logging.Logger, subject: str, evidence: str, *, since: float | None = None) -> None:
    """Log an error that names the affected time range and the command that sends the messages again.

    Args:
        logger: The logger of the caller.
        subject: What is affected, such as `topic 'orders', group 'billing'`.
        evidence: What shows the loss.
        since: Unix time of the newest state that is known to have survived, or None if it is unknown.
    """
    if since is None:
        start = "an unknown time"
        command = "'reliamq outbox replay --since TIME', where TIME precedes the oldest unhandled message"
    else:
        start = _with_margin(since)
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


@dataclass(frozen=True, slots=True)
class DatabaseLoss:
    """Evidence that the application's database went back in time. Times are Unix seconds by the database's clock.

    Attributes:
        subject: What has shown the loss, such as `topic 'orders', group 'billing'`.
        evidence: What is missing.
        survived_until: The time of the newest state that is known to have survived, or None if it is unknown.
        age_seconds: How long before `noticed_at` the missing data was written.
        noticed_at: When the loss was noticed.
    """

    subject: str
    evidence: str
    survived_until: float | None
    age_seconds: float
    noticed_at: float


def report_database_loss(
    logger: logging.Logger, loss: DatabaseLoss, *, replay_since: float, tenant: str | None = None
) -> None:
    """Log an error that names the affected time range and the command that restores the effects.

    Args:
        logger: The logger of the caller.
        loss: What was lost.
        replay_since: Unix time before which no affected message was sent.
        tenant: The tenant whose outbox must be replayed, or None.
    """
    start = "an unknown time" if loss.survived_until is None else _with_margin(loss.survived_until)
    command = f"reliamq outbox replay --since {_with_margin(replay_since)}"
    if tenant is not None:
        command += f" --tenant {tenant}"

    logger.error(
        "%s: the database has lost data (restore, asynchronous failover or power cut): %s. Transactions that "
        "committed between %s and %s may be lost, and the broker does not redeliver the messages that they applied. "
        "These messages may be much older. To send the outbox's messages again, run '%s' (requires outbox.keep)",
        loss.subject,
        loss.evidence,
        start,
        _timestamp(datetime.fromtimestamp(loss.noticed_at, UTC)),
        command,
    )


def _with_margin(seconds: float) -> str:
    return _timestamp(datetime.fromtimestamp(seconds - CLOCK_MARGIN_SECONDS, UTC))


def _timestamp(moment: datetime) -> str:
    return moment.strftime("%Y-%m-%dT%H:%M:%SZ")
