"""A host's wall clock. It applies to programs that read the time through the C library."""

import struct
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from tests.system.chaos.infrastructure.commands import execute
from tests.system.chaos.infrastructure.sandbox import SCRATCH


@cache
def _library():
    library = SCRATCH / "clock.so"
    execute("gcc", "-shared", "-fPIC", "-O2", "-o", library, Path(__file__).with_name("clock.c"), "-ldl")
    return library


class Clock:
    def __init__(self, path):
        self._path = path
        path.write_bytes(struct.pack("q", 0))

    @property
    def environment(self):
        """The variables that make a process use this clock."""
        return {"LD_PRELOAD": str(_library()), "CLOCK_OFFSET_FILE": str(self._path)}

    @contextmanager
    def shifted(self, seconds):
        """Step the clock, and step it back to the true time at the end."""
        self._set(seconds)
        try:
            yield
        finally:
            self._set(0)

    def _set(self, seconds):
        with self._path.open("r+b") as file:
            file.write(struct.pack("q", seconds))
