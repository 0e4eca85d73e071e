"""The ledger of a proof: the files in which its processes note what they do, each process in a file of its own.

The database has the truth about commits and effects.  The ledger adds when they happened, and what the broker said.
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
    """The file in which one process of a proof notes what it does."""

    def __init__(self, folder: Path, name: str) -> None:
        folder.mkdir(exist_ok=True)
        self._path = folder / name
        self._file: int | None = None

    def begin(self) -> int:
        """Create the file if it does not exist, and return its file descriptor."""
        if self._file is None:  # from now on, the process counts as begun
            self._file = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        return self._file

    def write(self, kind: str, ids: Sequence[str] = ("",)) -> None:
        """Append a line about an event to the file.

        kind: *committed*, *rolled_back*, *confirmed*, *delivered*, *settled*, or *exposed*: a rule is broken, and a
            crash at this moment would show it.
        ids: the ids of the messages; for *rolled_back*, the numbers of the orders; for *settled* and *exposed*, none.
        """
        # All at once, so that a SIGKILL cannot leave half a line
        os.write(self.begin(), json.dumps([kind, time.time(), list(ids)]).encode() + b"\n")


class LedgerReader:
    """Reads the notes of all processes.  said: by kind, the ids given to `Ledger.write`, with Unix times."""

    def __init__(self, folder: Path) -> None:
        self.said: defaultdict[str, list[tuple[str, float]]] = defaultdict(list)
        self._folder = folder
        self._offsets: defaultdict[Path, int] = defaultdict(int)
        self._first_read: dict[tuple[Path, str], float] = {}

    def read(self) -> bool:
        """Read all new lines, and return whether there were any."""
        new = [(path, line) for path in sorted(self._folder.glob("*")) for line in self._new_lines(path)]
        for path, line in new:
            kind, at, ids = json.loads(line)
            self.said[kind] += [(id_, at) for id_ in ids]
            self._first_read.setdefault((path, kind), time.monotonic())
        return bool(new)

    def _new_lines(self, path: Path) -> Iterator[bytes]:
        with path.open("rb") as file:
            file.seek(self._offsets[path])
            for line in file:
                if line.endswith(b"\n"):  # else its writer is in the middle of it, or died there
                    self._offsets[path] += len(line)
                    yield line

    def has_begun(self, name: str) -> bool:
        """Return whether the process whose file has this name has begun its work."""
        return (self._folder / name).exists()

    def first_read(self, name: str, kind: str) -> float | None:
        """Return when the first line of this kind in the file `name` was read, in monotonic seconds, or None."""
        return self._first_read.get((self._folder / name, kind))
