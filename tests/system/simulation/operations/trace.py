"""The record of a run: what the operator did, and what reliamq printed."""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

from tests.system.simulation.processes import START_TIME, Process, current_process


class Trace(logging.Handler):
    """Collects the events of a run.

    Attributes:
        lines: Every event, with its time.
        unread: The warnings of each process that the operator has not read yet.
    """

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.lines: list[str] = []
        self.unread = defaultdict[Process | None, list[str]](list)

    def add(self, text: str) -> None:
        self.lines.append(f"{time.time() - START_TIME:8.2f} {text}")

    def emit(self, record: logging.LogRecord) -> None:
        process = current_process()
        self.unread[process].append(record.getMessage())
        self.add(f"    {process and process.name} logs: {record.getMessage()}")

    @contextmanager
    def capturing_logs(self) -> Iterator[None]:
        logger = logging.getLogger("reliamq")
        logger.addHandler(self)
        try:
            yield
        finally:
            logger.removeHandler(self)
