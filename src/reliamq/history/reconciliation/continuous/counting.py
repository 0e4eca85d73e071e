"""Compares all open segments together with the backlogs that the broker only counts.

A single segment may have fewer messages than a backlog holds, and then proves no loss. See `UnlistedMessages`.
"""

from __future__ import annotations

import time
from dataclasses import replace
from datetime import UTC, datetime

from reliamq.history.reconciliation.continuous.affected import difference_of, sum_of
from reliamq.history.reconciliation.continuous.progress import ReconciliationProgress
from reliamq.history.reconciliation.reconciler import Reconciler
from reliamq.history.results import AffectedGroup, Reconciliation
from reliamq.history.tracking.observation import Observer

__all__ = ["count_unlisted_losses"]


async def count_unlisted_losses(
    progress: ReconciliationProgress, reconciler: Reconciler, observer: Observer, tenant: str | None
) -> Reconciliation | None:
    """Add the losses that no segment has shown to the oldest open one. Return the result if there are any."""
    segments = [segment for segment in progress.segments if segment.is_open]
    if len(segments) <= 1 or not observer.has_counted_backlogs:
        return None

    started_at = time.monotonic()
    for segment in segments:
        await reconciler.check(
            datetime.fromtimestamp(segment.start, UTC), datetime.fromtimestamp(segment.end, UTC), tenant
        )
        if time.monotonic() - started_at > observer.scan_limit:  # a part of the messages still gives a lower bound
            break
    observer.scanned_seconds += time.monotonic() - started_at

    result = reconciler.result()
    further = result.missing - max(progress.missing, reconciler.missing)
    if further <= 0:
        return None

    counted = [AffectedGroup(totals.topic, totals.group, totals.service, totals.missing) for totals in result.groups]
    groups = difference_of(counted, progress.affected)
    if sum(group.missing for group in groups) > further:  # some are in the totals already, and it is unknown which
        groups = ()

    oldest = segments[0]
    affected = sum_of([*oldest.affected, *groups])
    progress.update(oldest, replace(oldest, missing=oldest.missing + further, affected=affected))
    return result
