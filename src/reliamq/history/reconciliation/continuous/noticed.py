"""Follows the losses that the workers and relays of any service have noticed, which the canaries may not show."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Sequence

from reliamq.history.reconciliation.continuous.progress import ReconciliationProgress
from reliamq.history.tracking.reader import ServiceReader

__all__ = ["NoticedLosses"]

logger = logging.getLogger("reliamq.history")

CLOCK_MARGIN_SECONDS = 5.0
"""A loss that is further in the future was recorded before a clock stepped back."""


class NoticedLosses:
    """The recorded losses that concern one outbox, during one round. Times are those of the outbox's database.

    Args:
        progress: The state of the outbox, which has the losses that its results account for.
        readers: The databases. The outbox's comes first.
        cached_since: The local time since which the round may reuse what it has read of the groups and the broker.

    Attributes:
        read_at: The latest `read` has seen every loss that was recorded before this time.
        latest: When the latest loss was noticed, or -inf.
    """

    def __init__(self, progress: ReconciliationProgress, readers: Sequence[ServiceReader], cached_since: float) -> None:
        self.read_at = -math.inf
        self.latest = -math.inf
        self._progress = progress
        self._readers = readers
        self._offset = readers[0].offset
        self._cached_since = cached_since + self._offset

    async def read(self) -> bool:
        """Return whether a loss was noticed that the results do not account for. The caller must withdraw them."""
        self.read_at = time.monotonic() + self._offset
        are_new = [self._compare(reader, await reader.last_loss_at()) for reader in self._readers]
        return any(are_new)

    def _compare(self, reader: ServiceReader, recorded_at: float | None) -> bool:
        if recorded_at is None:
            return False

        noticed_at = recorded_at - reader.offset + self._offset
        is_plausible = noticed_at < time.monotonic() + self._offset + CLOCK_MARGIN_SECONDS
        if is_plausible:
            self.latest = max(self.latest, noticed_at)

        name = f"{reader.source.service or ''}/{reader.source.tenant or ''}"
        if self._progress.noticed_losses.get(name) == recorded_at:
            return False
        if noticed_at < self._cached_since or not is_plausible:  # otherwise only the next round can account for it
            self._progress.noticed_losses[name] = recorded_at

        has_older_rows = any(segment.size and segment.start <= noticed_at for segment in self._progress.segments)
        if has_older_rows:
            logger.info("%s has noticed a loss; checking all sent rows again", reader.name)
        return has_older_rows
