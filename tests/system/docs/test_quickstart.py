"""The README and the quickstart work as written."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests import ROOT
from tests.support.docs import BLOCK, BLOCKS, PAYMENTS_TABLE, titled, untitled
from tests.support.servers.cluster import free_ports
from tests.support.terminals import Step, Terminal, steps

README = (ROOT / "README.md").read_text("utf-8")
README_BLOCKS = [found["text"] for found in BLOCK.finditer(README)]
FILES = ("orders.py", "reliamq.toml", "place.py")


def test_the_quickstart_writes_one_row(tmp_path: Path) -> None:
    folder = tmp_path / "quickstart"
    folder.mkdir()
    for name in FILES:
        (folder / name).write_text(titled("quickstart.md", name))
    place, dev = steps(untitled("quickstart.md", "console", "$ python place.py"))
    (query,) = steps(untitled("quickstart.md", "console", "$ python -c"))
    (port,) = free_ports(1, range(11_000, 12_000))
    environment = os.environ | {"PATH": str(Path(sys.executable).parent)}

    with closing(Terminal(folder, environment, tmp_path / "terminal.log")) as terminal:
        terminal.run(place)
        terminal.start(f"{dev.command} --port {port}")
        terminal.expect(dev.output)
        terminal.interrupt()
        terminal.run(query)

    assert query.output == ["('ada', 5)"]


def test_the_readme_has_the_blocks_of_the_quickstart() -> None:
    install, *others = (block.text for block in BLOCKS if block.page == "quickstart.md")

    assert README_BLOCKS[0].startswith(install)
    assert README_BLOCKS[1:] == ["$ make test\n", *others]


def test_the_first_page_shows_the_same_code_and_commands() -> None:
    assert titled("quickstart.md", "orders.py").endswith(untitled("index.md", "python", ""))
    assert untitled("index.md", "console", "") == README_BLOCKS[0]


def test_other_tests_create_the_table_of_the_quickstart() -> None:
    assert PAYMENTS_TABLE in titled("quickstart.md", "place.py")


def test_the_links_of_the_readme_lead_to_files() -> None:
    targets = re.findall(r"\]\(([^)#]+)", README)

    assert [target for target in targets if not (ROOT / target).exists()] == []


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_the_first_commands_of_the_readme_work_in_a_clone(tmp_path: Path) -> None:
    clone = tmp_path / "reliamq"
    subprocess.run([shutil.which("git") or "git", "clone", "--quiet", ROOT, clone], check=True)
    *install, prove = steps(README_BLOCKS[0])
    (verdict,) = re.findall(r"`(lost 0 .+?)`", README)

    with closing(Terminal(clone, os.environ, tmp_path / "terminal.log")) as terminal:
        for step in install:
            terminal.run(step)
        terminal.run(Step(prove.command, [f"...{verdict}..."]))
