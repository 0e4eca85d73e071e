"""The temporary folder of one test run, and the cleanup of its processes.

Each run starts this module as a watchdog in a separate session. The watchdog waits until its input pipe closes, which
also happens when pytest is killed. It then ends the processes that the run started, and deletes the folder.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests import ROOT

__all__ = ["identity_of", "is_running", "register_server", "run_folder", "server_folder", "supervised_run"]

VARIABLE = "TESTS_RUN_FOLDER"
GRACE_SECONDS = 2


def run_folder() -> Path | None:
    """Return the folder of this run, or None outside pytest."""
    return Path(os.environ[VARIABLE]) if VARIABLE in os.environ else None


@contextmanager
def server_folder(name: str) -> Iterator[Path]:
    """Yield a temporary folder that another user can reach, with a path that is short enough for a Unix socket."""
    with tempfile.TemporaryDirectory(prefix=f"{name}-", dir=run_folder()) as folder:
        yield Path(folder)


@contextmanager
def supervised_run() -> Iterator[Path]:
    """Yield the folder of a new run. No process that starts within the block outlives it."""
    # The default temporary folder of macOS is too long for the path of a Unix socket.
    folder = Path(tempfile.mkdtemp(prefix="reliamq-", dir="/tmp" if sys.platform == "darwin" else None))  # noqa: S108
    folder.chmod(0o711)
    (folder / "processes").touch()

    command = [sys.executable, "-m", __name__, str(folder)]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, start_new_session=True) as watchdog:
        os.environ[VARIABLE] = str(folder)
        try:
            yield folder
        finally:
            del os.environ[VARIABLE]
            watchdog.communicate(b"\n")  # a forked child may hold the pipe open


def register_server(pid: int) -> None:
    """Record a server for the watchdog.

    Other processes are recognized by their environment, but Redis and PostgreSQL overwrite theirs with a title.
    """
    if folder := run_folder():
        with suppress(psutil.NoSuchProcess), (folder / "processes").open("a") as file:
            file.write(f"{identity_of(psutil.Process(pid))}\n")


def is_running(process: psutil.Process) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def identity_of(process: psutil.Process) -> str:
    """Return a value that differs for a later process with the same id, and does not depend on the system clock."""
    return f"{process.pid} {process.create_time() - psutil.boot_time():.2f}"


def _processes_of(folder: Path) -> set[psutil.Process]:
    registered = set((folder / "processes").read_text().splitlines())
    found = set()
    for pid in psutil.pids():
        with suppress(psutil.Error):  # it has exited, or belongs to another user
            process = psutil.Process(pid)
            if identity_of(process) in registered or process.environ().get(VARIABLE) == str(folder):
                found.update([process, *process.children(recursive=True)])
    return set(filter(is_running, found))


def _clean_up(folder: Path) -> None:
    while processes := _processes_of(folder):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.terminate()  # lets PostgreSQL release its shared memory

        _, survivors = psutil.wait_procs(processes, GRACE_SECONDS)
        for process in survivors:
            with suppress(psutil.NoSuchProcess):
                process.kill()

    shutil.rmtree(folder)


if __name__ == "__main__":
    sys.stdin.readline()
    _clean_up(Path(sys.argv[1]))
