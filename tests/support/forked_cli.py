"""Runs the `reliamq` command in forked processes."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from multiprocessing.connection import wait
from pathlib import Path

from reliamq.cli.main import main
from tests.support.forked import EXIT_CODE_LOCK, exit_code_of, start_forked
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

__all__ = ["RunningCommand", "run_forked"]


def run_forked(
    arguments: Sequence[str],
    *,
    folder: Path,
    files: Path,
    timeout: float = PROGRAM_TIMEOUT_SECONDS,
    input: str | None = None,
    environment: Mapping[str, str] = os.environ,
) -> subprocess.CompletedProcess[str]:
    """Run `reliamq` until it exits.

    Args:
        arguments: The command line, without the program.
        folder: The working directory.
        files: The folder for the files that hold stdin, stdout and stderr.
        timeout: The seconds after which the process is killed.
        input: The content of stdin.
        environment: The environment variables. They do not affect code that runs at import time.
    """
    streams = tuple(files / name for name in ("stdin", "stdout", "stderr"))
    for stream, text in zip(streams, (input or "", "", ""), strict=True):
        stream.write_text(text)
    code = exit_code_of(_run, arguments, folder, streams, dict(environment), timeout=timeout)
    return subprocess.CompletedProcess(arguments, code, *(path.read_text() for path in streams[1:]))


class RunningCommand:
    """A running `reliamq` command that writes its output to `log`. It has the methods of `subprocess.Popen`."""

    def __init__(self, arguments: Sequence[str], *, folder: Path, log: Path) -> None:
        streams = (Path(os.devnull), log, log)
        self._process = start_forked(_run, arguments, folder, streams, dict(os.environ))
        self.pid = self._process.pid or 0

    def send_signal(self, number: int) -> None:
        if self.poll() is None:  # the id of an exited process can be reused
            os.kill(self.pid, number)

    def kill(self) -> None:
        self._process.kill()

    def poll(self) -> int | None:
        with EXIT_CODE_LOCK:
            return self._process.exitcode

    def wait(self, timeout: float = PROGRAM_TIMEOUT_SECONDS) -> int:
        wait([self._process.sentinel], timeout)
        with EXIT_CODE_LOCK:
            if self._process.exitcode is None:
                raise subprocess.TimeoutExpired("reliamq", timeout)
            return self._process.exitcode


def _run(arguments: Sequence[str], folder: Path, streams: Sequence[Path], environment: Mapping[str, str]) -> None:
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    for number, path in enumerate(streams):
        os.dup2(os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND), number)
    sys.stdin = open(0)  # noqa: SIM115  # for the life of the process, instead of the fork server's
    sys.path.insert(0, "")
    sys.argv = ["reliamq", *arguments]
    main()
