"""The example's README runs as it is written, and the manual shows the example's own code."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import zipfile
from contextlib import ExitStack
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

import pytest

from tests import ROOT
from tests.integrations.django_project.environments import newest_python
from tests.integrations.django_project.project import EXAMPLE, LEFT_BY_A_RUN, eventually, running
from tests.support.installing import system_program
from tests.support.servers.cluster import free_ports
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

STEP = re.compile(r"^\$ (.*)\n((?:[^$`].*\n)*)", re.M)
LASTING = ("runserver", "reliamq relay", "reliamq run")


def listens(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.parametrize("django", ["newest", pytest.param("installed", marks=pytest.mark.soak)])
@pytest.mark.server
def test_the_readme_of_the_example_runs_as_it_is_written(django: str, tmp_path: Path) -> None:
    folder = shutil.copytree(EXAMPLE, tmp_path / "shop", ignore=LEFT_BY_A_RUN)
    (port,) = free_ports(1, range(11_000, 12_000))
    programs = {
        "python": str(newest_python() if django == "newest" else sys.executable),
        "curl": system_program("curl", "curl"),
    }
    environment = {**os.environ, "no_proxy": "127.0.0.1"}

    def prints(command: list[str], expected: str) -> bool:
        done = subprocess.run(
            command, cwd=folder, env=environment, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS
        )
        assert done.returncode == 0, done.stderr
        return not expected or fnmatch(done.stdout.strip(), expected.strip().replace("… ", "*"))

    with ExitStack() as processes:
        for line, expected in STEP.findall((folder / "README.md").read_text().replace("8000", str(port))):
            name, *arguments = shlex.split(line)
            command = [programs[name], *arguments]
            if any(words in line for words in LASTING):
                processes.enter_context(running(command, folder, environment))
                eventually(partial(listens, port))
            elif "-d" in arguments:
                assert prints(command, expected)
            else:
                eventually(partial(prints, command, expected))


def bare(code: str) -> str:
    """Without what changes when lines are broken in other places."""
    return re.sub(r"[\s,]", "", code)


def test_each_line_of_code_in_the_manual_is_in_the_example_or_in_the_trials() -> None:
    files = [*EXAMPLE.rglob("*.py"), *(Path(__file__).parent / "trials").rglob("*.py")]
    code = "".join(bare(file.read_text()) for file in files)
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs" / "guides/django.md").read_text(), re.DOTALL)
    lines = [line.partition("#")[0] for block in blocks for line in block.splitlines() if "..." not in line]

    assert len(lines) > 15
    assert [line for line in lines if bare(line) not in code] == []


@pytest.mark.soak
def test_the_wheel_has_the_template_the_migration_and_the_command(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-m", "uv", "build", "--wheel", "--out-dir", tmp_path, ROOT], check=True)

    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        files = {name.removeprefix("reliamq/django/") for name in wheel.namelist()}

    assert {"templates/admin/reliamq/messages.html", "migrations/0001_initial.py"} < files
    assert "management/commands/reliamq.py" in files
