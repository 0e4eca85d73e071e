"""Reports that a broker or the database has lost confirmed data, in the same words for every backend (S5)."""

import logging
from dataclasses import dataclass
from datetime import UTC, datetime

__all__ = ["REPAIR_COMMAND", "REPORT_INTERVAL_SECONDS", "DatabaseLoss", "report_data_loss", "report_database_loss"]

REPORT_INTERVAL_SECONDS = 30.0
"""One loss shows in many partitions. Callers report it at most once in this time."""
CLOCK_MARGIN_SECONDS = 60
"""The reported range starts this much earlier, because the clocks of workers, broker and database may differ."""
REPAIR_COMMAND = "reliamq reconcile --repair --since all"
"""It names no time and no tenant. A message of any age may have been handled, retried or repaired during a loss, and a
consumer knows neither how long a publisher keeps its rows nor which tenants it has."""
REQUIREMENTS = "it needs outbox.keep there, and MODULE:APP unless the setting app is set"


class _BrokerLosses:
    """Counts the reports of this process. A backend may repair a loss without failing any call."""

    count = 0


broker_losses = _BrokerLosses()


def report_data_loss(logger: logging.Logger, subject: str, evidence: str, *, since: float | None = None) -> None:
    """Log an error that names the affected time range and the command that sends the messages again.

    Args:
        logger: The logger of the caller.
        subject: What is affected, such as `topic 'orders', group 'billing'`.
        evidence: What shows the loss.
        since: Unix time of the newest state that is known to have survived, or None if it is unknown.
    """
    broker_losses.count += 1
    start = "an unknown time" if since is None else _with_margin(since)

    logger.error(
        "%s: the broker has lost data (restore, failover or power cut): %s. Messages that were confirmed between %s "
        "and %s may be lost. To recover them, run '%s' in each application that publishes to this broker (%s)",
        subject,
        evidence,
        start,
        _timestamp(datetime.now(UTC)),
        REPAIR_COMMAND,
        REQUIREMENTS,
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


def report_database_loss(logger: logging.Logger, loss: DatabaseLoss, *, tenant: str | None = None) -> None:
    """Log an error that names the affected time range and the command that restores the effects.

    Args:
        logger: The logger of the caller.
        loss: What was lost.
        tenant: The tenant that owns the database, or None.
    """
    start = "an unknown time" if loss.survived_until is None else _with_margin(loss.survived_until)
    subject = loss.subject if tenant is None else f"tenant '{tenant}', {loss.subject}"

    logger.error(
        "%s: the database has lost data (restore, asynchronous failover or power cut): %s. Transactions that "
        "committed between %s and %s may be lost, and the broker does not redeliver the messages that they applied. "
        "These messages may be much older. To recover them, run '%s' in each application that publishes messages to "
        "this one (%s)",
        subject,
        loss.evidence,
        start,
        _timestamp(datetime.fromtimestamp(loss.noticed_at, UTC)),
        REPAIR_COMMAND,
        REQUIREMENTS,
    )


def _with_margin(seconds: float) -> str:
    return _timestamp(datetime.fromtimestamp(seconds - CLOCK_MARGIN_SECONDS, UTC))


def _timestamp(moment: datetime) -> str:
    return moment.strftime("%Y-%m-%dT%H:%M:%SZ")
