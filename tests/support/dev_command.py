"""Runs `reliamq dev` as a real process, and reads its output."""

from __future__ import annotations

import re
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import wait_until

__all__ = ["READY", "WAITING", "Dev", "replace_in", "running_dev"]

READY = "reliamq: running "
WAITING = "reliamq: the application is not running"


def replace_in(file: Path, old: str, new: str) -> None:
    """Edit a file in one step, so that the edit causes exactly one reload."""
    text = file.read_text()
    assert old in text

    draft = file.with_name("draft.tmp")
    draft.write_text(text.replace(old, new))
    draft.replace(file)


class Dev:
    """A running command, whose stdout and stderr go to `log`."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self._log = log

    @property
    def output(self) -> str:
        return self._log.read_text()

    @property
    def url(self) -> str:
        """The address of the dashboard."""
        self.wait_for("the dashboard is at")
        return re.findall(r"the dashboard is at (\S+)", self.output)[0]

    def lines(self, outcome: str) -> list[str]:
        """Return the fields of each message line with this outcome."""
        return re.findall(rf"^\d\d:\d\d:\d\d {outcome} +(.*)$", self.output, re.MULTILINE)

    def wait_for(self, text: str, times: int = 1) -> None:
        wait_until(lambda: self.process.poll() is not None or self.output.count(text) >= times)
        assert self.output.count(text) >= times

    def child(self) -> psutil.Process:
        (child,) = psutil.Process(self.process.pid).children()
        return child

    def wait(self) -> int:
        return self.process.wait(TIMEOUT_SECONDS)

    def stop(self) -> int:
        """Send SIGTERM, and return the exit code."""
        self.process.terminate()
        return self.wait()


@contextmanager
def running_dev(
    command: Sequence[str | Path], folder: Path, environment: Mapping[str, str] | None = None
) -> Iterator[Dev]:
    """Run a command during the block, and then kill it with its child. Its output is shown if the test fails."""
    log = folder / f"{time.monotonic_ns()}.log"
    with log.open("wb") as output:
        process = subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output)

    try:
        yield Dev(process, log)
    finally:
        if process.poll() is None:
            parent = psutil.Process(process.pid)
            parent.suspend()  # so that it starts no other child
            for child in parent.children():
                with suppress(psutil.NoSuchProcess):
                    child.kill()
            process.kill()
            process.wait()
        print(log.read_text()[-6000:])  # noqa: T201
