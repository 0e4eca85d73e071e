"""Types the `console` blocks of the manual into shells, and compares the output with what the blocks show."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import wait_until

INSTALL_TIMEOUT_SECONDS = 1500
INTERRUPT = "^C"
STEP = re.compile(r"^(?:\$ (?P<command>(?:.*\\\n)*.*)|(?P<interrupt>\^C))$", re.M)


@dataclass(frozen=True)
class Step:
    """A command, `^C`, or an empty string if the block only shows more output. Then the lines that follow it."""

    command: str
    output: Sequence[str]


def steps(console: str) -> Iterator[Step]:
    command = ""
    position = 0
    for found in STEP.finditer(console):
        if command or found.start() > 0:
            yield Step(command, console[position : found.start()].strip().splitlines())
        command = found["command"] or found["interrupt"]
        position = found.end()
    yield Step(command, console[position:].strip().splitlines())


def match_lines(expected: Sequence[str], actual: Sequence[str]) -> int | None:
    """Return how many actual lines it takes to find the expected ones in order, or None if they are not there.

    `...` matches any text, and differences in white space are ignored.
    """
    position = 0
    for line in filter(str.strip, expected):
        parts = [r"\s+".join(map(re.escape, part.split())) for part in line.split("...")]
        pattern = re.compile(".*".join(parts))
        matching = (number for number in range(position, len(actual)) if pattern.fullmatch(actual[number].strip()))
        if (found := next(matching, None)) is None:
            return None
        position = found + 1
    return position


class Terminal:
    """Runs one command at a time, and remembers `cd` and the activation of a virtual environment."""

    def __init__(self, folder: Path, environment: Mapping[str, str], log: Path) -> None:
        self.folder = folder
        self._environment = environment
        self._log = log
        self._setup: list[str] = []
        self._process: subprocess.Popen[bytes] | None = None
        self._lines_seen = 0

    def start(self, command: str) -> None:
        """Start a command, and leave it running."""
        assert not self._is_running(), f"'{command}' is typed into a busy terminal"
        program, _, argument = command.partition(" ")
        if program == "cd":
            self.folder = (self.folder / argument).resolve(strict=True)
            return
        if program == ".":
            self._setup.append(f". '{(self.folder / argument).resolve(strict=True)}'")
            return

        self._lines_seen = 0
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                ["/bin/sh", "-c", "\n".join([*self._setup, f"exec {command}"])],
                cwd=self.folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def run(self, step: Step, *, repeat_while: Callable[[], bool] = lambda: False) -> None:
        """Run a command to its end. It must print the lines that are shown, or succeed if none are.

        Args:
            step: The command and its output.
            repeat_while: Whether to run it again if the output differs, because another process may still change it.
        """

        def succeeds() -> bool:
            self._process = None
            self.start(step.command)
            if self._process is None:
                return True

            code = self._process.wait(INSTALL_TIMEOUT_SECONDS if "install" in step.command else PROGRAM_TIMEOUT_SECONDS)
            if (match_lines(step.output, self._lines()) is not None) if step.output else code == 0:
                return True
            assert repeat_while(), self._describe(step.output)
            return False

        wait_until(succeeds, PROGRAM_TIMEOUT_SECONDS, describe=lambda: self._describe(step.output))

    def expect(self, output: Sequence[str]) -> None:
        """Wait until the running command prints these lines, after those that were expected before."""

        def match() -> int | None:
            return match_lines(output, self._lines()[self._lines_seen :])

        wait_until(
            lambda: match() is not None or not self._is_running(),
            PROGRAM_TIMEOUT_SECONDS,
            describe=lambda: self._describe(output),
        )
        count = match()
        assert count is not None, self._describe(output)
        self._lines_seen += count

    def interrupt(self) -> None:
        """Press Ctrl+C. The command must end without an error."""
        assert self._process is not None
        assert self._is_running(), self._describe([INTERRUPT])
        os.killpg(self._process.pid, signal.SIGINT)
        assert self._process.wait(PROGRAM_TIMEOUT_SECONDS) == 0, self._describe([INTERRUPT])

    def has_failed(self) -> bool:
        return self._process is not None and bool(self._process.poll())

    def close(self) -> None:
        """End the command if it is still running. pytest shows its output if the test has failed."""
        if self._process is None:
            return

        print(self._describe([]))  # noqa: T201
        self._process.terminate()  # so that it also ends children that have a process group of their own
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(90)
        if self._is_running():
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

    def _is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def _lines(self) -> list[str]:
        return self._log.read_text("utf-8", "replace").splitlines()

    def _describe(self, expected: Sequence[str]) -> str:
        arguments = self._process and self._process.args
        return "\n".join([f"{self._log.stem}: {arguments}", "expected:", *expected, "printed:", *self._lines()[-80:]])
