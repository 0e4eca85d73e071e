"""The ledger of a run: an append-only event log with one file per process.

The database is the source of truth for commits and effects. The ledger adds timing, confirmations and deliveries.
"""

from __future__ import annotations

import json
import os
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

__all__ = ["Ledger", "LedgerReader"]


class Ledger:
    """Writes the ledger file of one process."""

    def __init__(self, folder: Path, name: str) -> None:
        folder.mkdir(exist_ok=True)
        self._path = folder / name
        self._file: int | None = None

    def begin(self) -> int:
        """Create the file if necessary, which marks the process as started, and return its file descriptor."""
        if self._file is None:
            self._file = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        return self._file

    def write(self, kind: str, ids: Sequence[str] = ("",)) -> None:
        """Append an event to the file.

        Args:
            kind: `committed`, `rolled_back`, `confirmed`, `confirmed_by_new`, `delivered`, `settled` or `exposed`.
                The last means that a crash at this moment would reveal the broken rule.
            ids: The message ids, or the order numbers for `rolled_back`. Omitted for `settled` and `exposed`.
        """
        # A single unbuffered write, so that SIGKILL can leave at most the last line incomplete
        os.write(self.begin(), json.dumps([kind, time.time(), list(ids)]).encode() + b"\n")


class LedgerReader:
    """Incrementally reads the ledger files of all processes.

    Attributes:
        events: For each kind of event, the ids passed to `Ledger.write`, each with its Unix time.
    """

    def __init__(self, folder: Path) -> None:
        self.events: defaultdict[str, list[tuple[str, float]]] = defaultdict(list)
        self._folder = folder
        self._offsets: defaultdict[Path, int] = defaultdict(int)
        self._first_read: dict[tuple[Path, str], float] = {}

    def read(self) -> bool:
        """Read all new lines, and return whether there were any."""
        new = [(path, line) for path in sorted(self._folder.glob("*")) for line in self._new_lines(path)]
        for path, line in new:
            kind, at, ids = json.loads(line)
            self.events[kind] += [(id_, at) for id_ in ids]
            self._first_read.setdefault((path, kind), time.monotonic())
        return bool(new)

    def _new_lines(self, path: Path) -> Iterator[bytes]:
        with path.open("rb") as file:
            file.seek(self._offsets[path])
            for line in file:
                # The line is still being written, or its writer died. Reading on could return its rest as a line
                if not line.endswith(b"\n"):
                    return
                self._offsets[path] += len(line)
                yield line

    def has_begun(self, name: str) -> bool:
        """Return whether the process that writes the file `name` has started."""
        return (self._folder / name).exists()

    def first_read(self, name: str, kind: str) -> float | None:
        """Return the monotonic time at which the first event of a kind was read from the file `name`, or None."""
        return self._first_read.get((self._folder / name, kind))
