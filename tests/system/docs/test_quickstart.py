"""The README and the quickstart work as written."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests import ROOT
from tests.support.broker_app import wait_until
from tests.support.docs import (
    BLOCK,
    BLOCKS,
    COMMAND,
    commands,
    folder as folder,
    python,
    quickstart,
    running,
    titled,
    untitled,
)


def test_the_quickstart_sends_its_first_message(folder: Path) -> None:
    run, relay = commands("quickstart.md", "reliamq")
    with running(folder, *run) as printed, running(folder, *relay):
        python(folder, *commands("quickstart.md", "python")[0])
        wait_until(lambda: "ada pays 5" in printed.read_text())

    assert printed.read_text().count("ada pays 5") == 1


def test_the_readme_and_the_quickstart_have_one_program() -> None:
    assert quickstart() == titled("quickstart.md", "orders.py")


def test_the_readme_has_the_lines_that_install() -> None:
    """Whether they do is another test's."""
    consoles = [found["text"] for found in BLOCK.finditer((ROOT / "README.md").read_text("utf-8"))]

    assert consoles[0] == untitled("index.md", "console", "$ git clone")


@pytest.mark.slow
@pytest.mark.parametrize("page", ["index.md", "quickstart.md"])
def test_the_lines_that_install_do(page: str, tmp_path: Path) -> None:
    """From this repository."""
    consoles = [block.text for block in BLOCKS if (block.page, block.language) == (page, "console")]
    lines = [line.replace("URL-OF-THIS-REPOSITORY", ROOT.as_uri()) for line in COMMAND.findall(consoles[0])]
    script = "\n".join(["set -e", "python3 -m venv .venv", ". .venv/bin/activate", *lines, "reliamq --version"])

    done = subprocess.run(["/bin/bash", "-c", script], cwd=tmp_path, capture_output=True, text=True, timeout=600)

    assert done.stdout.splitlines()[-1].startswith("reliamq "), done.stderr
