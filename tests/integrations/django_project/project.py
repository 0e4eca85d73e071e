"""A copy of the example project, with the app ``trials`` added, whose commands run as processes."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from sqlalchemy import make_url, text

from reliamq.database import open_sync_engine
from tests import ROOT

__all__ = ["EXAMPLE", "Process", "Project", "entry_of", "eventually", "running"]

EXAMPLE = ROOT / "examples" / "django"
LEFT_BY_A_RUN = shutil.ignore_patterns("__pycache__", "*.db", "*.db-*")
SETTINGS = """
import pymysql
from project.settings import *

pymysql.install_as_MySQLdb()
pymysql.version_info = (9, 9, 9)  # Django takes it for mysqlclient, and asks for a newer one
INSTALLED_APPS += ["trials"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
ALLOWED_HOSTS = ["testserver"]
RELIAMQ["worker"] = {"lease": "2s"}
"""


def entry_of(url: str) -> dict[str, Any]:
    """The entry of ``DATABASES`` for a URL."""
    place = make_url(url)
    if (kind := place.get_backend_name()) == "sqlite":
        entry = {"OPTIONS": {"transaction_mode": "IMMEDIATE"}, "TEST": {"NAME": f"{place.database}-test"}}
    else:
        host = place.query.get("unix_socket") or place.query.get("host") or place.host
        entry = {"HOST": host, "PORT": place.port or "", "USER": place.username, "PASSWORD": place.password or ""}
    engine = {"sqlite": "sqlite3", "mariadb": "mysql"}.get(kind, kind)
    return {"ENGINE": f"django.db.backends.{engine}", "NAME": place.database, **entry}


class Project:
    """folder: where the copy is made.  python: of an environment with Django.  url: of its default database."""

    def __init__(self, folder: Path, python: Path, url: str) -> None:
        self.folder, self.python, self.url = folder, python, url
        shutil.copytree(EXAMPLE, folder, ignore=LEFT_BY_A_RUN)
        shutil.copytree(Path(__file__).parent / "trials", folder / "trials", ignore=LEFT_BY_A_RUN)
        self.environment = {**os.environ, "DJANGO_SETTINGS_MODULE": "trial_settings"}
        self.configure(SETTINGS, f"DATABASES = {{'default': {entry_of(url)}}}")

    def configure(self, *lines: str) -> None:
        """Add lines to the settings."""
        with (self.folder / "trial_settings.py").open("a") as settings:
            settings.writelines(f"{line}\n" for line in lines)

    def manage(self, *arguments: str, code: int = 0) -> str:
        """Run ``manage.py`` to its end, which must have this exit code, and return all that it printed."""
        options: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": 280}
        done = subprocess.run([self.python, "manage.py", *arguments], cwd=self.folder, env=self.environment, **options)
        assert done.returncode == code, done.stdout
        return str(done.stdout)

    @contextmanager
    def running(self, *arguments: str) -> Iterator[Process]:
        """Run ``manage.py`` during the block, from another folder, as a service does."""
        with running([self.python, self.folder / "manage.py", *arguments], self.folder.parent, self.environment) as one:
            yield one

    def rows(self, query: str) -> list[tuple[Any, ...]]:
        with open_sync_engine(self.url) as engine, engine.connect() as connection:
            return [tuple(row) for row in connection.execute(text(query))]


class Process:
    """A command that runs, and its log."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self._process, self.log = process, log

    def workers(self) -> list[int]:
        """The ids of the worker processes that it has started, and whose end it has not noted."""
        log = self.log.read_text()
        return [int(one) for one in re.findall(r"worker (\d+) started", log) if log.count(f"worker {one} ") == 1]

    def stop(self) -> int:
        """Send SIGTERM, and return the exit code."""
        self._process.terminate()
        return self._process.wait(60)

    def kill(self) -> None:
        """Kill the process and its workers."""
        if self._process.poll() is None:
            self._process.send_signal(signal.SIGSTOP)  # so that the ids of its workers stay theirs
            for worker in self.workers():
                with suppress(ProcessLookupError):
                    os.kill(worker, signal.SIGKILL)
            self._process.kill()
            self._process.wait()


@contextmanager
def running(command: Sequence[str | Path], folder: Path, environment: dict[str, str]) -> Iterator[Process]:
    """Run a command during the block, and kill it at the end.  Its log is shown if the test fails."""
    log = folder / f"{time.monotonic_ns()}.log"
    with log.open("wb") as output:
        process = Process(subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output), log)
    try:
        yield process
    finally:
        process.kill()
        print(*command, log.read_text()[-3000:])  # noqa: T201  # pytest shows it after a failure


def eventually(is_so: Callable[[], object], seconds: float = 90) -> None:
    ends = time.monotonic() + seconds
    while not is_so():
        assert time.monotonic() < ends, "it has not happened"
        time.sleep(0.1)
