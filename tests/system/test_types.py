"""Editors see the public names as mypy does, which ``make types`` runs."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

TYPING = Path(__file__).parent / "typing"


@pytest.mark.full
def test_pyright_finds_the_same_mistakes_with_topics_as_mypy(tmp_path: Path) -> None:
    for program in TYPING.glob("*.py"):
        # Pyright lets the type of a provided value widen to any object; the application refuses it when it is given
        lines = [line for line in program.read_text().splitlines() if not re.match(r"app.provide.*type: ignore", line)]
        (tmp_path / program.name).write_text("\n".join(lines))
    (tmp_path / "pyrightconfig.json").write_text(json.dumps({"reportUnnecessaryTypeIgnoreComment": "error"}))
    command = [sys.executable, "-m", "pyright", "--outputjson", "--pythonpath", sys.executable]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS)

    report = json.loads(done.stdout)
    found = [
        (issue["file"], issue["range"]["start"]["line"] + 1, issue["message"]) for issue in report["generalDiagnostics"]
    ]
    assert (found, report["summary"]["filesAnalyzed"]) == ([], len(list(TYPING.glob("*.py"))))
