"""`reliamq run` forks its first processes, which then behave like new interpreters."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from tests.integrations.cli import RELIAMQ
from tests.support.run import is_running
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import wait_until

RECORDING = """
import atexit, concurrent.futures
pool = concurrent.futures.ThreadPoolExecutor()
pool.submit(int)  # an idle thread must not prevent the exit functions
Path(f"{os.getpid()}.imported").touch()
atexit.register(Path(f"{os.getpid()}.exited").touch)
"""
INSTRUMENTATION = """
import os, pathlib, sys
if {"reliamq_embedded.plugin", "reliamq.outbox", "aiosqlite"} <= sys.modules.keys():
    pathlib.Path(f"{os.getpid()}.preloaded").touch()

import sqlalchemy.ext.asyncio
create_async_engine = sqlalchemy.ext.asyncio.create_async_engine

def instrumented(*arguments, **options):
    pathlib.Path(f"{os.getpid()}.instrumented").touch()
    return create_async_engine(*arguments, **options)

sqlalchemy.ext.asyncio.create_async_engine = instrumented
"""
AGENT = "import threading; threading.Thread(target=threading.Event().wait, daemon=True).start(); "


@contextmanager
def supervisor_of_two_workers(folder: Path, prelude: str = "") -> Iterator[subprocess.Popen[bytes]]:
    with (folder / "orders.py").open("a") as file:
        file.write(RECORDING)

    *python, program = RELIAMQ
    command = [*python, prelude + program, "run", "orders:app", "--workers=2", "--health-file=health"]
    log = folder / "run.log"
    with log.open("wb") as output, subprocess.Popen(command, cwd=folder, stderr=output) as process:
        try:
            wait_until(lambda: log.read_text().count("consuming from") == 2, describe=log.read_text)
            yield process
        finally:
            process.kill()


def process_ids(folder: Path, event: str) -> set[int]:
    return {int(path.stem) for path in folder.glob(f"*.{event}")}


@pytest.mark.parametrize(
    ("prelude", "may_fork"), [("", True), pytest.param(AGENT, False, marks=pytest.mark.full)], ids=["plain", "agent"]
)
def test_each_process_imports_the_application_and_runs_its_exit_functions(
    folder: Path, prelude: str, may_fork: bool
) -> None:
    with supervisor_of_two_workers(folder, prelude) as process:
        supervisor = psutil.Process(process.pid)
        workers = supervisor.children()
        are_forked = [worker.cmdline() == supervisor.cmdline() for worker in workers]

        process.send_signal(signal.SIGTERM)
        assert process.wait(PROGRAM_TIMEOUT_SECONDS) == 0

    assert are_forked == [may_fork and sys.platform == "linux"] * 2
    assert process_ids(folder, "imported") == {supervisor.pid, *(worker.pid for worker in workers)}
    assert process_ids(folder, "exited") == process_ids(folder, "imported")


def prepend_to_application(folder: Path, code: str) -> None:
    application = folder / "orders.py"
    application.write_text(code + application.read_text())


def test_workers_share_the_configured_libraries_and_see_the_applications_instrumentation(folder: Path) -> None:
    prepend_to_application(folder, INSTRUMENTATION)

    with supervisor_of_two_workers(folder) as process:
        workers = {worker.pid for worker in psutil.Process(process.pid).children()}

    assert workers <= process_ids(folder, "instrumented")
    assert (workers <= process_ids(folder, "preloaded")) == (sys.platform == "linux")


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "value"), [("BROKER", "unknown://host"), ("DATABASE", "unknown://host"), ("WORKER__LEASE", "soon")]
)
def test_the_application_may_correct_an_invalid_variable_when_it_is_imported(
    folder: Path, monkeypatch: pytest.MonkeyPatch, name: str, value: str
) -> None:
    monkeypatch.setenv(f"RELIAMQ_{name}", value)
    prepend_to_application(folder, f"import os\ndel os.environ['RELIAMQ_{name}']\n")

    with supervisor_of_two_workers(folder):
        assert "ERROR" not in (folder / "run.log").read_text()


@pytest.mark.full
def test_a_killed_worker_is_replaced_and_all_workers_stop_after_a_killed_supervisor(folder: Path) -> None:
    with supervisor_of_two_workers(folder) as process:
        supervisor = psutil.Process(process.pid)
        supervisor.children()[0].kill()
        wait_until(lambda: len(process_ids(folder, "imported")) == 4)
        workers = supervisor.children()

    assert "was killed by signal 9" in (folder / "run.log").read_text()
    assert len(workers) == 2
    wait_until(lambda: not any(map(is_running, workers)))
