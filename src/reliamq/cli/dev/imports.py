"""Reports the files that the application process imports, so that the reloader watches them wherever they are."""

from __future__ import annotations

import inspect
import os
import socket
import sys
import threading
import time
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from reliamq.cli.dev.channel import Imported, send_report
from reliamq.cli.dev.sources import is_installed

__all__ = ["ImportReporter"]

INTERVAL_SECONDS = 0.5


class ImportReporter(threading.Thread):
    """Reports the user's modules. Once started, it also reports later imports, such as those inside handlers."""

    def __init__(self, reloader: socket.socket) -> None:
        super().__init__(name="import reporter", daemon=True)
        self._reloader = reloader
        self._seen_modules: set[str] = set()

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Report all modules at the end of the block, including those whose import failed."""
        try:
            yield
        except BaseException as error:
            self._report(_files_of_error(error))  # Python removes a failed module from `sys.modules`
            raise
        finally:
            self._report(self._new_files())

    def run(self) -> None:
        while True:
            time.sleep(INTERVAL_SECONDS)
            self._report(self._new_files())

    def _new_files(self) -> Iterator[str]:
        modules = sys.modules.copy()
        for name in modules.keys() - self._seen_modules:
            self._seen_modules.add(name)
            file = inspect.getattr_static(modules[name], "__file__", None)  # `getattr` would load a lazy module
            if isinstance(file, str):
                yield file

    def _report(self, files: Iterable[str]) -> None:
        own_files = {}
        for file in files:
            if file.endswith(".py") and not is_installed(Path(os.path.realpath(file)).parent):
                with suppress(OSError):  # deleted, or inside an archive
                    own_files[os.path.abspath(file)] = os.stat(file).st_mtime_ns

        if own_files:
            send_report(self._reloader, Imported(own_files))


def _files_of_error(error: BaseException | None) -> Iterator[str]:
    while error is not None:
        yield from (entry.filename for entry in traceback.extract_tb(error.__traceback__))
        if isinstance(error, SyntaxError) and error.filename:
            yield error.filename
        error = error.__context__
