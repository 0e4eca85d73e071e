"""Writes and reads the health file that `reliamq health` checks.

An exec probe starts a new process every few seconds, so this module imports only what Python has already loaded.
"""

from __future__ import annotations

import os
import sys
import time

__all__ = ["probe", "write_health_file"]

STALE_SECONDS = 10.0
"""An older health file fails the probe. A running command rewrites the file every second."""
HEADER = "reliamq health\n"
NOT_LIVE = "not live: "
NOT_READY = "not ready: "
WARNING = "warning: "


def write_health_file(
    path: str, not_live: tuple[str, ...], not_ready: tuple[str, ...], warnings: tuple[str, ...] = ()
) -> None:
    """Replace the file atomically, so that a probe never reads a partial file.

    Raises:
        OSError: The file cannot be written, or the path holds a non-empty file that is not a health file.
    """
    if os.path.exists(path) and os.path.getsize(path) and _read_health_file(path) is None:
        raise FileExistsError("it exists and is not a health file; it was left unchanged")

    lines = [*(NOT_LIVE + reason for reason in not_live), *(NOT_READY + reason for reason in not_ready)]
    lines += [WARNING + warning for warning in warnings]
    temporary = f"{path}.{os.getpid()}.{time.monotonic_ns()}"
    try:
        with open(temporary, "x", encoding="utf-8") as file:
            file.write(HEADER + "".join(f"{line}\n" for line in lines))
        os.replace(temporary, path)
    finally:
        if os.path.exists(temporary):  # for example, the disk is full
            os.remove(temporary)


def _read_health_file(path: str) -> list[str] | None:
    """Return the lines after the header, or None if the path is not a health file."""
    if not os.path.isfile(path):
        return None
    with open(path, encoding="utf-8", errors="replace") as file:
        return file.read().splitlines() if file.read(len(HEADER)) == HEADER else None


def probe(path: str, *, ready: bool) -> int:
    """Check the process that writes a health file, and print `ok` or the reasons for the failure.

    Args:
        path: The health file.
        ready: Check readiness instead of liveness, and also print the warnings.

    Returns:
        The exit code: 0 if the check passed, otherwise 1.
    """
    prefix = NOT_READY if ready else NOT_LIVE
    lines = _current_lines(path, prefix)
    reasons = [line.removeprefix(prefix) for line in lines if line.startswith(prefix)]
    warnings = [line for line in lines if ready and line.startswith(WARNING)]

    sys.stdout.write("".join(f"{line}\n" for line in (reasons or ["ok"]) + warnings))
    return 1 if reasons else 0


def _current_lines(path: str, prefix: str) -> list[str]:
    """Return the lines of a recent health file, or else one line with `prefix` that says why there is none."""
    try:
        age = time.time() - os.path.getmtime(path)
        lines = _read_health_file(path)
    except OSError as error:
        return [f"{prefix}{path}: {error.strerror}; 'reliamq run' and 'reliamq relay' write it with --health-file"]

    if lines is None:
        return [f"{prefix}{path} is not a health file; 'reliamq run' and 'reliamq relay' write one with --health-file"]
    if age > STALE_SECONDS:
        return [f"{prefix}{path} was last written {age:.0f} s ago; its process has exited or is stalled"]
    return lines
