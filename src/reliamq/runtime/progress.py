"""Shows that a long step is still running."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

from reliamq.runtime.polling import poll
from reliamq.runtime.tasks import background_tasks

__all__ = ["reporting_progress"]

INTERVAL_SECONDS = 5.0


def reporting_progress(activity: str, report: Callable[[str], object]) -> AbstractAsyncContextManager[None]:
    """Pass a line with the activity and its duration to `report` every five seconds, until the block ends."""
    started_at = time.monotonic()

    async def report_once() -> None:
        report(f"{activity} ({time.monotonic() - started_at:.0f} s so far)")

    return background_tasks(poll(report_once, INTERVAL_SECONDS, initial_delay=INTERVAL_SECONDS))
