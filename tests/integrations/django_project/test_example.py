"""The example's README runs as it is written, and the manual shows the example's own code."""

from __future__ import annotations

import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import zipfile
from contextlib import ExitStack
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

import pytest

from tests import ROOT
from tests.integrations.django_project.environments import oldest_python
from tests.integrations.django_project.project import EXAMPLE, GENERATED_FILES, Project, running
from tests.support.installing import system_program
from tests.support.servers.cluster import free_ports, is_listening
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import wait_until

STEP = re.compile(r"^\$ (.*)\n((?:[^$`].*\n)*)", re.M)
LONG_RUNNING = ("runserver", "reliamq relay", "reliamq run")


@pytest.mark.parametrize("django", ["installed", pytest.param("oldest", marks=pytest.mark.soak)])
@pytest.mark.full("tutorial")
def test_the_readme_of_the_example_runs_as_it_is_written(django: str, tmp_path: Path) -> None:
    folder = shutil.copytree(EXAMPLE, tmp_path / "shop", ignore=GENERATED_FILES)
    (port,) = free_ports(1, range(11_000, 12_000))
    programs = {
        "python": str(oldest_python() if django == "oldest" else sys.executable),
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
            if any(words in line for words in LONG_RUNNING):
                processes.enter_context(running(command, folder, environment))
                wait_until(partial(is_listening, port))
            elif "-d" in arguments:
                assert prints(command, expected)
            else:
                wait_until(partial(prints, command, expected))


def normalized(code: str) -> str:
    """Remove the characters that depend on line wrapping."""
    return re.sub(r"[\s,]", "", code)


def test_each_line_of_code_in_the_manual_is_in_the_example_or_in_the_test_app() -> None:
    files = [*EXAMPLE.rglob("*.py"), *(Path(__file__).parent / "testapp").rglob("*.py")]
    code = "".join(normalized(file.read_text()) for file in files)
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs" / "guides/django.md").read_text(), re.DOTALL)
    lines = [line.partition("#")[0] for block in blocks for line in block.splitlines() if "..." not in line]

    assert len(lines) > 15
    assert [line for line in lines if normalized(line) not in code] == []


def test_the_settings_of_the_guide_take_the_broker_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RELIAMQ_BROKER", "redis://broker.invalid")

    assert runpy.run_path(str(EXAMPLE / "project/settings.py"))["RELIAMQ"] == {"broker": "redis://broker.invalid"}


@pytest.mark.full
def test_a_development_broker_that_overrides_the_variable_is_reported(project: Project) -> None:
    project.configure("RELIAMQ['broker'] = f'embedded:///{BASE_DIR}/broker.db'")
    project.environment["RELIAMQ_BROKER"] = f"embedded:///{project.folder}/other.db"

    checks = project.manage("check", "--deploy", "--tag", "reliamq", "--fail-level", "CRITICAL")

    assert "RELIAMQ_BROKER in the environment has no effect" in checks
    assert "production uses the embedded broker" in checks


@pytest.mark.soak
def test_the_wheel_has_the_template_the_migration_and_the_command(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-m", "uv", "build", "--wheel", "--out-dir", tmp_path, ROOT], check=True)

    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        files = {name.removeprefix("reliamq/django/") for name in wheel.namelist()}

    assert {"templates/admin/reliamq/messages.html", "migrations/0001_initial.py"} < files
    assert "management/commands/reliamq.py" in files
