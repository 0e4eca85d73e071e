"""The number of open instances of a saga. Importing this module does not load SQLAlchemy."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

__all__ = ["SagaStatus", "total_saga_statuses"]


@dataclass(frozen=True, slots=True)
class SagaStatus:
    """The open instances of one saga.

    Attributes:
        open: How many instances have started and not completed.
        oldest_id: The id of the one that started first, or None if none is open.
        oldest_seconds: The time since its start, by the database's clock.
        oldest_tenant: Its tenant, if the application has tenants.
    """

    open: int = 0
    oldest_id: str | None = None
    oldest_seconds: float | None = None
    oldest_tenant: str | None = None


def total_saga_statuses(by_tenant: Mapping[str | None, Mapping[str, SagaStatus] | Exception]) -> dict[str, SagaStatus]:
    """Return the status of each saga over all databases that responded."""
    totals: dict[str, SagaStatus] = {}
    for tenant, statuses in by_tenant.items():
        if isinstance(statuses, Exception):
            continue

        for name, status in statuses.items():
            total = totals.get(name, SagaStatus())
            open_count = total.open + status.open
            age = status.oldest_seconds
            if age is not None and (total.oldest_seconds is None or age > total.oldest_seconds):
                total = replace(status, oldest_tenant=tenant)
            totals[name] = replace(total, open=open_count)

    return totals
