"""Writes and reads the file from which `reliamq health` learns how a running command is doing.

A probe starts a new process every few seconds, so this file imports nothing that Python has not loaded already.
"""

from __future__ import annotations

import os
import sys
import time

__all__ = ["probe", "write"]

STALE_SECONDS = 10.0
"""A health file that is older than this many seconds fails the probe.  A running command writes it every second."""
BEGINNING, NOT_LIVE, NOT_READY = "reliamq health\n", "not live: ", "not ready: "


def write(path: str, not_live: tuple[str, ...], not_ready: tuple[str, ...]) -> None:
    """Replace the file in one step, so that no probe reads half of it.

    Raises OSError if the file cannot be written, or if it has contents and is not a health file.
    """
    if os.path.exists(path) and os.path.getsize(path) and _read(path) is None:
        raise FileExistsError("it exists and is no health file; it was left as it is")
    lines = [*(NOT_LIVE + why for why in not_live), *(NOT_READY + why for why in not_ready)]
    new = f"{path}.{os.getpid()}.{time.monotonic_ns()}"
    try:
        with open(new, "x", encoding="utf-8") as file:
            file.write(BEGINNING + "".join(f"{line}\n" for line in lines))
        os.replace(new, path)
    finally:
        if os.path.exists(new):  # the disk is full, for example
            os.remove(new)


def _read(path: str) -> list[str] | None:
    """Return all lines of a health file except the first, or None if the path is not a health file."""
    if not os.path.isfile(path):
        return None
    with open(path, encoding="utf-8", errors="replace") as file:
        return file.read().splitlines() if file.read(len(BEGINNING)) == BEGINNING else None


def probe(path: str, *, ready: bool) -> int:
    """Print `ok` and return 0 if the process that writes the file is live.  Otherwise print why not, and return 1.

    ready: whether to check that the process is ready instead.
    """
    reasons = _reasons(path, NOT_READY if ready else NOT_LIVE)
    sys.stdout.write("".join(f"{line}\n" for line in reasons or ["ok"]))
    return 1 if reasons else 0


def _reasons(path: str, kind: str) -> list[str]:
    try:
        age, lines = time.time() - os.path.getmtime(path), _read(path)
    except OSError as error:
        return [f"{path}: {error.strerror}; 'reliamq run' and 'reliamq relay' write it with --health-file"]
    if lines is None:
        return [f"{path} is no health file; 'reliamq run' and 'reliamq relay' write one with --health-file"]
    if age > STALE_SECONDS:
        return [f"{path} was last written {age:.0f} s ago; its process has ended or stands still"]
    return [line.removeprefix(kind) for line in lines if line.startswith(kind)]
