"""Shows the progress of a long command on stderr, in whole lines, which suit a log as well as a terminal."""

from __future__ import annotations

import time
from collections.abc import Callable

from reliamq.cli.output.terminal import print_notice

__all__ = ["progress_printer"]

INTERVAL_SECONDS = 2.0


def progress_printer() -> Callable[[str], None]:
    """Return a function that prints its text at most every two seconds. A quick command therefore prints nothing."""
    printed_at = time.monotonic()

    def print_progress(text: str) -> None:
        nonlocal printed_at
        if time.monotonic() - printed_at >= INTERVAL_SECONDS:
            printed_at = time.monotonic()
            print_notice(text)

    return print_progress
