"""Keeps the garbage collector from scanning imported code, which is never freed.

Its collections take a sixth of the time of the imports, and later a fifth of a busy relay's time.
"""

from __future__ import annotations

import gc

__all__ = ["begin_startup", "end_startup"]

STARTUP_THRESHOLD = 500_000
"""The number of new objects that triggers a collection. It is finite, because a start may wait for a server."""
_DEFAULT_THRESHOLD = gc.get_threshold()[0]


def begin_startup() -> None:
    """Collect rarely until `end_startup`, unless the program has chosen a threshold."""
    if gc.get_threshold()[0] == _DEFAULT_THRESHOLD:
        gc.set_threshold(STARTUP_THRESHOLD)


def end_startup() -> None:
    """Leave the existing objects out of later collections (https://docs.python.org/3/library/gc.html#gc.freeze)."""
    if gc.get_threshold()[0] == STARTUP_THRESHOLD:
        gc.set_threshold(_DEFAULT_THRESHOLD)

    gc.freeze()  # a collection first would take 0.1 s, and free about a thousand objects
