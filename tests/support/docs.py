"""Reads the code blocks of the manual, and runs them as a reader would."""

from __future__ import annotations

import os
import re
import shlex
import sqlite3
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from signal import SIGTERM
from tempfile import mkdtemp

from tests import ROOT
from tests.support.forked_cli import RunningCommand, run_forked
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

DOCS = ROOT / "docs"
BLOCK = re.compile(
    r'^(?P<indent> *)```(?P<language>\w+)(?: title="(?P<title>.+?)")?\n(?P<text>.*?)^ *```$', re.M | re.S
)
COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)$", re.M)


@dataclass(frozen=True)
class Block:
    """A code block. Its title is a file name, or empty."""

    page: str
    language: str
    title: str
    text: str


BLOCKS = [
    Block(page.relative_to(DOCS).as_posix(), found["language"], found["title"] or "", textwrap.dedent(found["text"]))
    for page in sorted(DOCS.rglob("*.md"))
    for found in BLOCK.finditer(page.read_text("utf-8"))
]


def titled(page: str, title: str) -> str:
    (found,) = (block.text for block in BLOCKS if (block.page, block.title) == (page, title))
    return found


def untitled(page: str, language: str, beginning: str) -> str:
    (found,) = (
        block.text
        for block in BLOCKS
        if (block.page, block.language, block.title) == (page, language, "") and block.text.startswith(beginning)
    )
    return found


def commands(page: str, program: str = "") -> list[list[str]]:
    """Return the commands of a page, split into words. With `program`, return only the arguments of that program."""
    consoles = [block.text for block in BLOCKS if (block.page, block.language) == (page, "console")]
    lines = [line for console in consoles for line in COMMAND.findall(console)]
    split = [shlex.split(line.replace("\\\n", " "), comments=True) for line in lines]
    return [words[1:] for words in split if words[0] == program] if program else split


# --- an application as the quickstart makes it -----------------------------------------------------------------------


def python(folder: Path, *arguments: str, **variables: str) -> str:
    """Run Python, require success, and return the output."""
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=PROGRAM_TIMEOUT_SECONDS,
        env=os.environ | variables,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def reliamq(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run `reliamq` in a folder."""
    return run_forked(arguments, folder=folder, files=Path(mkdtemp(dir=folder)), timeout=PROGRAM_TIMEOUT_SECONDS)


@contextmanager
def running(folder: Path, *arguments: str) -> Iterator[Path]:
    """Run `reliamq` until the block ends, and yield its log file."""
    log = folder / f"{arguments[0]}.log"
    log.touch()
    command_line = RunningCommand(arguments, folder=folder, log=log)
    try:
        yield log
    finally:
        command_line.send_signal(SIGTERM)
        assert command_line.wait() == 0, log.read_text()


def quickstart() -> str:
    """Return the application of the README and the quickstart."""
    return titled("quickstart.md", "orders.py")


PAYMENTS_TABLE = "CREATE TABLE IF NOT EXISTS payments (account TEXT, amount INT)"
"""The table that the quickstart's handler writes to. Its ``place.py`` creates it."""


def payments(folder: Path) -> list[tuple[str, int]]:
    """Return the rows that the quickstart's handler has written to the SQLite database in a folder."""
    with closing(sqlite3.connect(folder / "orders.db", timeout=60)) as connection:
        return connection.execute("SELECT account, amount FROM payments").fetchall()
