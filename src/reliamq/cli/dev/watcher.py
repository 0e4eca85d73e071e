"""Detects changes to Python files and settings files.

Each directory is watched separately, because a recursive watch would include virtual environments. Their thousands of
directories can exhaust the operating system's watches, and are slow to poll in a container.
"""

from __future__ import annotations

import os
import sys
import sysconfig
import time
from collections.abc import Generator, Sequence
from contextlib import suppress
from pathlib import Path

import watchfiles

import reliamq
from reliamq.cli.terminal import print_notice
from reliamq.settings.errors import ENV_FILE, SETTINGS_FILE

__all__ = ["Watcher", "source_roots"]

SETTINGS_FILES = (SETTINGS_FILE.name, ENV_FILE, "pyproject.toml")
IGNORED_DIRECTORIES = ("__pycache__", "node_modules", "site-packages", "dist-packages")
ENVIRONMENT_MARKERS = ("pyvenv.cfg", "conda-meta")
POLL_MILLISECONDS = 100
DEBOUNCE_MILLISECONDS = 300
COMPARE_SECONDS = 1.5
"""How long files are compared after an event. Where watchfiles polls, it misses a second edit in the same second."""

Events = Generator[set[tuple[watchfiles.Change, str]], None, None]
Version = tuple[int, int, int]  # modification time, status change time, size


def source_roots() -> list[Path]:
    """Return the working directory, and the other directories on `sys.path` that hold the user's own code."""
    paths = sysconfig.get_paths()
    installed = [Path(paths[name]).resolve() for name in ("stdlib", "platstdlib", "purelib", "platlib", "scripts")]
    own_root = Path(reliamq.__file__).resolve().parent.parent

    roots = [Path.cwd()]
    for path in (Path(entry).resolve() for entry in sys.path):
        is_installed = path == own_root or any(map(path.is_relative_to, installed))
        if path.is_dir() and not is_installed and not _is_ignored(path) and path not in roots:
            roots.append(path)
    return roots


class Watcher:
    """Watches the files below `roots`, from its creation until `close`."""

    def __init__(self, roots: Sequence[Path]) -> None:
        self._roots = roots
        self._events: Events | None = None
        self._force_polling: bool | None = None
        self._directories: set[Path] = set()
        self._files: dict[Path, Version] = {}
        self._compare_until = 0.0
        self._refresh()

    def poll(self) -> set[Path]:
        """Wait for about a tenth of a second, and return the files that were changed, created or deleted."""
        if self._events is None:  # every directory was deleted
            time.sleep(POLL_MILLISECONDS / 1000)
            return set()

        paths = {Path(path) for _, path in next(self._events)}
        if any(_is_source(path.name) or path in self._directories or os.path.isdir(path) for path in paths):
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

    def _refresh(self, *, restart: bool = False) -> None:
        """Record the version of each file, after every directory is being watched.

        Args:
            restart: Renew the watches in any case. A directory that was replaced has the same name, but no watch.
        """
        while True:
            directories, self._files = _scan(self._roots)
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


def _scan(roots: Sequence[Path]) -> tuple[set[Path], dict[Path, Version]]:
    """Return the directories to watch, and the version of each source file in them."""
    directories: set[Path] = set()
    files: dict[Path, Version] = {}

    for root in roots:
        for parent, children, names in os.walk(root):
            directory = Path(parent)
            directories.add(directory)
            children[:] = [name for name in children if not _is_ignored(directory / name)]

            for name in filter(_is_source, names):
                with suppress(OSError):  # just deleted, or a broken link
                    status = (directory / name).stat()
                    files[directory / name] = (status.st_mtime_ns, status.st_ctime_ns, status.st_size)

    return directories, files


def _is_source(name: str) -> bool:
    return name in SETTINGS_FILES or (name.endswith(".py") and not name.startswith("."))


def _is_ignored(directory: Path) -> bool:
    if directory.name.startswith(".") or directory.name in IGNORED_DIRECTORIES:
        return True
    return any(os.path.exists(directory / marker) for marker in ENVIRONMENT_MARKERS)
