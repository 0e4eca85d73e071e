"""Help comes at once, because the command line loads only what a command needs."""

from __future__ import annotations

import subprocess
import sys

import pytest

from reliamq.cli.commands import COMMANDS
from tests.integrations.cli.conftest import Run

HEAVY = ("sqlalchemy", "pydantic", "rich", "anyio", "reliamq.app")


@pytest.mark.parametrize("arguments", [["--version"], ["--help"], ["run", "--help"]])
def test_version_and_help_load_nothing_heavy(arguments: list[str]) -> None:
    program = (
        f"import sys; sys.argv = ['reliamq', *{arguments}]\n"
        "from reliamq.cli.main import main\n"
        "try:\n    main()\nexcept SystemExit:\n    pass\n"
        f"print([name for name in {HEAVY} if name in sys.modules], file=sys.stderr)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)

    assert "reliamq" in done.stdout
    assert done.stderr.splitlines()[-1] == "[]"


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_is_listed_with_what_it_does_and_has_help_of_its_own(run: Run, name: str) -> None:
    listed, alone = run("--help"), run(name, "--help")

    assert f"\n  {name} " in listed.stdout
    assert COMMANDS[name][1] in " ".join(listed.stdout.split())
    assert (alone.returncode, alone.stdout.startswith(f"Usage: reliamq {name} ")) == (0, True), alone.stderr
