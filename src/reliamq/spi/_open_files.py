"""Recognizes that this process has run out of file descriptors, which clients report as a failure of the server."""

from __future__ import annotations

import errno
import os
import re
import sys

if sys.platform != "win32":
    import resource

EXHAUSTED = "this process has too many open files"
RAISE_THE_LIMIT = "raise the open-file limit ('ulimit -n', or LimitNOFILE in systemd)"
SPARE_DESCRIPTORS = 4
"""A failed connection attempt may have released a few descriptors by the time that its error is examined."""
QUOTED_EMFILE = re.compile(rf"(Errno |Error |OSError\(){errno.EMFILE}\b")


def open_file_limit() -> int | None:
    """Return the soft limit on open files, or None if there is none."""
    if sys.platform == "win32":
        return None

    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if limit == resource.RLIM_INFINITY else limit


def name_exhaustion(detail: str) -> str:
    """Return the detail of a connection error, preceded by the real cause if descriptors have run out."""
    if EXHAUSTED in detail or not (QUOTED_EMFILE.search(detail) or _is_exhausted()):
        return detail

    return (
        f"{EXHAUSTED} (the limit is {open_file_limit()}), so it cannot connect even if the server is running; "
        f"{RAISE_THE_LIMIT}. The client reported: {detail}"
    )


def _is_exhausted() -> bool:
    # Many clients discard the errno, or report a failed name lookup instead.
    descriptors = []
    try:
        for _ in range(SPARE_DESCRIPTORS):
            descriptors.append(os.open(os.devnull, os.O_RDONLY))  # noqa: PERF401  # a partial list must be closed
    except OSError as error:
        return error.errno == errno.EMFILE
    finally:
        for descriptor in descriptors:
            os.close(descriptor)

    return False
