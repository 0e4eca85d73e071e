"""Shows the warning about ids by position in the test report, because pytest hides the log of a test that passes."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager

from reliamq.runtime.unprotected import IDS_BY_POSITION, warning_listeners

__all__ = ["showing_handler_warnings"]


@contextmanager
def showing_handler_warnings() -> Iterator[None]:
    """Issue a Python warning for each affected handler that runs during the block."""
    warning_listeners.append(_show)
    try:
        yield
    finally:
        warning_listeners.remove(_show)


def _show(template: str, handler: str) -> None:
    if template != IDS_BY_POSITION:
        return

    try:
        warnings.warn(template % handler, UserWarning, stacklevel=1)
    except UserWarning as warning:  # the filter "error" must not fail a handler that works in production
        warnings.showwarning(warning, UserWarning, handler, 0)
