"""The command line in processes that are forked from one which has imported it."""

from __future__ import annotations

import multiprocessing
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from multiprocessing.connection import wait
from pathlib import Path

from reliamq.cli.commands import COMMANDS
from reliamq.cli.main import main
from tests.support.forked import ASKING, PRELOADED, exit_code_of

__all__ = ["RunningCommand", "run_forked"]

PRELOADED += [place.partition(":")[0] for place, _ in COMMANDS.values()]  # the command line imports them when called


def run_forked(
    arguments: Sequence[str],
    *,
    folder: Path,
    files: Path,
    timeout: float = 60,
    input: str | None = None,
    environment: Mapping[str, str] = os.environ,
) -> subprocess.CompletedProcess[str]:
    """``reliamq`` with these arguments in a folder.

    files: where its three streams are kept.  environment: for what is read after the imports.
    """
    streams = tuple(files / name for name in ("stdin", "stdout", "stderr"))
    for stream, text in zip(streams, (input or "", "", ""), strict=True):
        stream.write_text(text)
    code = exit_code_of(_run, arguments, folder, streams, dict(environment), timeout=timeout)
    return subprocess.CompletedProcess(arguments, code, *(path.read_text() for path in streams[1:]))


class RunningCommand:
    """``reliamq`` with these arguments in a folder, until it ends; its methods are those of :class:`subprocess.Popen`.

    log: the file for everything that it prints.
    """

    def __init__(self, arguments: Sequence[str], *, folder: Path, log: Path) -> None:
        processes = multiprocessing.get_context("forkserver")
        processes.set_forkserver_preload(PRELOADED)
        streams = (Path(os.devnull), log, log)
        self._process = processes.Process(target=_run, args=(arguments, folder, streams, dict(os.environ)))
        with ASKING:
            self._process.start()
        self.pid = self._process.pid or 0

    def send_signal(self, number: int) -> None:
        if self._process.is_alive():  # else the pid may be somebody else's
            os.kill(self.pid, number)

    def kill(self) -> None:
        self._process.kill()

    def poll(self) -> int | None:
        with ASKING:
            return self._process.exitcode

    def wait(self, timeout: float = 60) -> int:
        wait([self._process.sentinel], timeout)
        with ASKING:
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
