"""Linux gives process 1, the main process of a container, only the signals for which it has a handler."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integrations.cli import RELIAMQ
from tests.integrations.django_project.project import EXAMPLE, GENERATED_FILES
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

AS_PROCESS_ONE = ("unshare", "--map-root-user", "--pid", "--fork", "--kill-child")
TERMINATED_IMPORT = """
import signal

signal.raise_signal(signal.SIGTERM)
raise SystemExit("the signal was ignored")
"""


def exit_code_of(folder: Path, *command: str) -> int:
    return subprocess.run(command, cwd=folder, timeout=PROGRAM_TIMEOUT_SECONDS).returncode


def test_process_one_handles_sigterm_during_the_import(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(TERMINATED_IMPORT)
    program = f"import os; os.getpid = lambda: 1; {RELIAMQ[-1]}"

    assert exit_code_of(tmp_path, sys.executable, "-c", program, "run", "shop:app") == 143


@pytest.mark.full("system")
@pytest.mark.parametrize("command", ["run", "relay", "ui", "reconcile"])
def test_sigterm_ends_a_command_in_its_own_pid_namespace(tmp_path: Path, command: str) -> None:
    (tmp_path / "shop.py").write_text(TERMINATED_IMPORT)

    assert exit_code_of(tmp_path, *AS_PROCESS_ONE, *RELIAMQ, command, "shop:app") == 143


@pytest.mark.full("system")
def test_sigterm_ends_the_management_command_while_django_imports_models(tmp_path: Path) -> None:
    folder = shutil.copytree(EXAMPLE, tmp_path / "project", ignore=GENERATED_FILES)
    (folder / "shop/models.py").write_text(TERMINATED_IMPORT)

    assert exit_code_of(folder, *AS_PROCESS_ONE, sys.executable, "manage.py", "reliamq", "run") == 143
