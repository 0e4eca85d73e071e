"""Detects changes to Python files and settings files.

Each directory is watched separately, because a recursive watch would include virtual environments. Their thousands of
directories can exhaust the operating system's watches, and are slow to poll in a container.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Generator, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import watchfiles

from reliamq.cli.dev.sources import is_ignored, is_source
from reliamq.cli.output.terminal import print_notice

__all__ = ["Watcher"]

POLL_MILLISECONDS = 100
DEBOUNCE_MILLISECONDS = 300
COMPARE_SECONDS = 1.5
"""How long files are compared after an event. Where watchfiles polls, it misses a second edit in the same second."""

Events = Generator[set[tuple[watchfiles.Change, str]]]
Version = tuple[int, int, int]  # modification time, status change time, size


class Watcher:
    """Watches the files below `roots` and next to imported files, from its creation until `close`."""

    def __init__(self, roots: Sequence[Path]) -> None:
        self._roots = roots
        self._events: Events | None = None
        self._force_polling: bool | None = None
        self._directories: set[Path] = set()
        self._files: dict[Path, Version] = {}
        self._import_directories: set[Path] = set()
        self._link_targets: set[Path] = set()
        self._changed: set[Path] = set()  # found by `add_imported`, for the next `poll`
        self._compare_until = 0.0
        self._refresh()

    def add_imported(self, files: Mapping[Path, int]) -> None:
        """Also watch the directories of these files. A file with another modification time has changed already."""
        unwatched = files.keys() - self._files.keys()
        if not unwatched:
            return

        before = self._files
        self._import_directories.update(file.parent for file in unwatched)
        self._refresh()

        self._changed.update(file for file in before if before[file] != self._files.get(file))
        self._changed.update(file for file in unwatched & self._files.keys() if files[file] != self._files[file][0])

    def poll(self) -> set[Path]:
        """Wait for about a tenth of a second, and return the files that were changed, created or deleted."""
        if changed := self._changed:
            self._changed = set()
            return changed

        if self._events is None:  # every directory was deleted
            time.sleep(POLL_MILLISECONDS / 1000)
            return set()

        paths = {Path(path) for _, path in next(self._events)}
        if any(map(self._is_relevant, paths)):
            self._compare_until = time.monotonic() + COMPARE_SECONDS
        elif time.monotonic() > self._compare_until:
            return set()

        # Comparing also finds the files in a directory that was created, moved or deleted
        before = self._files
        self._refresh(restart=not paths.isdisjoint(self._directories - set(self._roots)))
        known = before.keys() | self._files.keys()
        return {path for path in known if before.get(path) != self._files.get(path)}

    def close(self) -> None:
        """Stop watching."""
        if self._events is not None:
            self._events.close()
            self._events = None

    def _is_relevant(self, path: Path) -> bool:
        return is_source(path.name) or path in self._link_targets or path in self._directories or os.path.isdir(path)

    def _refresh(self, *, restart: bool = False) -> None:
        """Record the version of each file, after every directory is being watched.

        Args:
            restart: Renew the watches in any case. A directory that was replaced has the same name, but no watch.
        """
        while True:
            directories, self._files = _scan(self._roots, self._import_directories)
            # An edit of a linked file causes an event only in the directory of the target
            self._link_targets = {Path(os.path.realpath(file)) for file in self._files if os.path.islink(file)}
            directories.update(target.parent for target in self._link_targets)
            if directories == self._directories and not restart:
                return

            self._directories = directories
            restart = not self._start()

    def _start(self) -> bool:
        """Watch the current directories. Return False if that has to be tried again."""
        self.close()
        if not self._directories:
            return True

        # Filtering is left to `poll`. Otherwise, watchfiles would not return while a SQLite file keeps changing
        events = watchfiles.watch(
            *self._directories,
            watch_filter=None,
            recursive=False,
            debounce=DEBOUNCE_MILLISECONDS,
            rust_timeout=POLL_MILLISECONDS,
            yield_on_timeout=True,
            force_polling=self._force_polling,
            ignore_permission_denied=True,
        )
        try:
            next(events)  # starts the watches
        except OSError as error:
            if all(directory.is_dir() for directory in self._directories):
                if self._force_polling:
                    raise
                print_notice(f"file notifications are unavailable, so the files are polled: {error}")
                self._force_polling = True
            return False

        self._events = events
        return True


def _scan(roots: Sequence[Path], others: Collection[Path]) -> tuple[set[Path], dict[Path, Version]]:
    """Return the directories to watch, and the version of each source file in them."""
    directories: set[Path] = set()
    files: dict[Path, Version] = {}

    for directory, names in _list_directories(roots, others):
        directories.add(directory)
        for name in filter(is_source, names):
            with suppress(OSError):  # just deleted, or a broken link
                status = (directory / name).stat()
                files[directory / name] = (status.st_mtime_ns, status.st_ctime_ns, status.st_size)

    return directories, files


def _list_directories(roots: Sequence[Path], others: Collection[Path]) -> Iterator[tuple[Path, list[str]]]:
    """Yield each existing directory with its file names. Only `roots` are listed recursively."""
    for top in (*roots, *others):
        for parent, children, names in os.walk(top):
            children[:] = [name for name in children if top in roots and not is_ignored(Path(parent, name))]
            yield Path(parent), names
