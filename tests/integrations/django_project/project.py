"""A copy of the example project with the app `testapp` added. Its commands run as subprocesses."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from sqlalchemy import make_url, text

from reliamq.database import open_sync_engine
from tests import ROOT
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS, TIMEOUT_SECONDS

__all__ = ["EXAMPLE", "Process", "Project", "entry_of", "running"]

EXAMPLE = ROOT / "examples" / "django"
GENERATED_FILES = shutil.ignore_patterns("__pycache__", "*.db", "*.db-*")
SETTINGS = """
import pymysql
from project.settings import *

pymysql.install_as_MySQLdb()
pymysql.version_info = (9, 9, 9)  # Django requires a recent version of mysqlclient
INSTALLED_APPS += ["testapp"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
ALLOWED_HOSTS = ["testserver"]
"""


def entry_of(url: str) -> dict[str, Any]:
    """Return the entry of `DATABASES` for a URL."""
    parsed = make_url(url)
    if (kind := parsed.get_backend_name()) == "sqlite":
        entry = {"OPTIONS": {"transaction_mode": "IMMEDIATE"}, "TEST": {"NAME": f"{parsed.database}-test"}}
    else:
        host = parsed.query.get("unix_socket") or parsed.query.get("host") or parsed.host
        entry = {"HOST": host, "PORT": parsed.port or "", "USER": parsed.username, "PASSWORD": parsed.password or ""}
    engine = {"sqlite": "sqlite3", "mariadb": "mysql"}.get(kind, kind)
    return {"ENGINE": f"django.db.backends.{engine}", "NAME": parsed.database, **entry}


class Project:
    """A Django project.

    Args:
        folder: The destination of the copy.
        python: An interpreter that has Django.
        url: The default database.
    """

    def __init__(self, folder: Path, python: Path, url: str) -> None:
        self.folder = folder
        self.python = python
        self.url = url
        shutil.copytree(EXAMPLE, folder, ignore=GENERATED_FILES)
        shutil.copytree(Path(__file__).parent / "testapp", folder / "testapp", ignore=GENERATED_FILES)
        paths = os.pathsep.join([str(ROOT), str(ROOT / "src")])
        self.environment = {**os.environ, "DJANGO_SETTINGS_MODULE": "testapp_settings", "PYTHONPATH": paths}
        self.configure(SETTINGS, f"DATABASES = {{'default': {entry_of(url)}}}")

    def configure(self, *lines: str) -> None:
        """Add lines to the settings."""
        with (self.folder / "testapp_settings.py").open("a") as settings:
            settings.writelines(f"{line}\n" for line in lines)

    def manage(self, *arguments: str, code: int = 0) -> str:
        """Run `manage.py`, check its exit code, and return its output."""
        options: dict[str, Any] = {
            "stdout": subprocess.PIPE,
            "stderr": subprocess.STDOUT,
            "text": True,
            "timeout": PROGRAM_TIMEOUT_SECONDS,
        }
        done = subprocess.run([self.python, "manage.py", *arguments], cwd=self.folder, env=self.environment, **options)
        assert done.returncode == code, done.stdout
        return str(done.stdout)

    @contextmanager
    def running(self, *arguments: str) -> Iterator[Process]:
        """Run `manage.py` during the block, from another folder, as a service does."""
        command = [self.python, self.folder / "manage.py", *arguments]
        with running(command, self.folder.parent, self.environment) as process:
            yield process

    def rows(self, query: str) -> list[tuple[Any, ...]]:
        with open_sync_engine(self.url) as engine, engine.connect() as connection:
            return [tuple(row) for row in connection.execute(text(query))]


class Process:
    """A running command and its log."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self._process = process
        self.log = log

    def workers(self) -> list[int]:
        """Return the ids of the worker processes whose start is logged, but not their exit."""
        log = self.log.read_text()
        return [int(pid) for pid in re.findall(r"worker (\d+) started", log) if log.count(f"worker {pid} ") == 1]

    def stop(self) -> int:
        """Send SIGTERM, and return the exit code."""
        self._process.terminate()
        return self._process.wait(TIMEOUT_SECONDS)

    def kill(self) -> None:
        """Kill the process and its workers."""
        if self._process.poll() is None:
            self._process.send_signal(signal.SIGSTOP)  # so that the ids of its workers cannot be reused
            for worker in self.workers():
                with suppress(ProcessLookupError):
                    os.kill(worker, signal.SIGKILL)
            self._process.kill()
            self._process.wait()


@contextmanager
def running(command: Sequence[str | Path], folder: Path, environment: dict[str, str]) -> Iterator[Process]:
    """Run a command during the block, and kill it at the end. Its log is shown if the test fails."""
    log = folder / f"{time.monotonic_ns()}.log"
    with log.open("wb") as output:
        process = Process(subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output), log)
    try:
        yield process
    finally:
        process.kill()
        print(*command, log.read_text()[-3000:])  # noqa: T201  # pytest shows it after a failure
