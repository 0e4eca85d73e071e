"""Shows the progress of a long command on stderr, in whole lines, which suit a log as well as a terminal."""

from __future__ import annotations

from collections.abc import Callable

from reliamq.cli.output.terminal import print_notice
from reliamq.runtime.log_throttle import LogThrottle

__all__ = ["progress_printer"]

INTERVAL_SECONDS = 2.0


def progress_printer() -> Callable[[str], None]:
    """Return a function that prints its text at most every two seconds. A quick command therefore prints nothing."""
    throttle = LogThrottle(INTERVAL_SECONDS)
    throttle.admit()  # starts the first interval

    def print_progress(text: str) -> None:
        if throttle.admit():
            print_notice(text)

    return print_progress
