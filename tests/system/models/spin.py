"""Reads the header of a Promela model, and runs the spin model checker on the model."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.support.installing import system_program

MAX_DEPTH = 1_000_000
MAX_MEGABYTES = 4_000


@dataclass(frozen=True)
class Model:
    """A Promela file whose first comment has the sections that README.md describes."""

    path: Path

    def section(self, title: str) -> dict[str, str]:
        """Return the entries of a section of the header: the first word of each, and the rest of its line."""
        header = self.path.read_text().partition("*/")[0]
        body = header.partition(f" * {title}:\n")[2].partition(" *\n")[0]
        return dict(re.findall(r"^ \*   (\S+) +(.*)$", body, re.MULTILINE))

    @property
    def failing_variants(self) -> dict[str, str]:
        """The macros that must lead to a counterexample, each with the property that it violates."""
        entries = self.section("Broken variants") | self.section("Known limits")
        return {macro: description.split()[0] for macro, description in entries.items()}


@dataclass(frozen=True)
class Result:
    """The report of spin's verifier, whose exit status does not tell whether it has found an error."""

    output: str

    @property
    def errors(self) -> int:
        summary = re.search(r"^State-vector .* errors: (\d+)$", self.output, re.MULTILINE)
        assert summary, self.output
        return int(summary[1])

    @property
    def violated_properties(self) -> list[str]:
        return re.findall(r"assertion violated (\w+) ", self.output)

    @property
    def is_exhaustive(self) -> bool:
        """Whether the search has visited every state, without reaching its limit on depth or memory."""
        is_truncated = re.search("Search not completed|max search depth too small|MEMLIM|out of memory", self.output)
        return "Full statespace search" in self.output and not is_truncated

    @property
    def unreached_statements(self) -> list[str]:
        """The statements that no run executes, apart from the ends of processes that loop forever."""
        statements = re.findall(r"^\t(\S+:\d+, state \d+, .*)$", self.output, re.MULTILINE)
        return [statement for statement in statements if not statement.endswith('"-end-"')]


def verify(
    model: Model, macros: Sequence[str], folder: Path, *, optimize: bool = False, max_depth: int = MAX_DEPTH
) -> Result:
    """Search the states of a model until the first error.

    Args:
        model: The model.
        macros: Definitions for the preprocessor, as ``NAME`` or ``NAME=VALUE``.
        folder: An empty folder for the verifier, and for the trail of a counterexample.
        optimize: Whether to optimize the verifier, which pays off only for millions of states.
        max_depth: The most steps in one run.
    """
    gcc = system_program("gcc", "build-essential")  # the package gcc alone may come without the C library's headers
    spin = system_program("spin", "spin")
    (folder / model.path.name).write_text(model.path.read_text())

    _run([spin, *(f"-D{macro}" for macro in macros), "-a", model.path.name], folder)
    # REVERSE tries the processes in the order of their declaration, which finds the counterexamples sooner
    options = ["-O1" if optimize else "-O0", "-w", "-DSAFETY", "-DREVERSE", f"-DMEMLIM={MAX_MEGABYTES}"]
    _run([gcc, *options, "-o", "pan", "pan.c"], folder)

    hash_table_bits = 24 if optimize else 20
    return Result(_run([str(folder / "pan"), f"-m{max_depth}", f"-w{hash_table_bits}"], folder))


def _run(command: Sequence[str], folder: Path) -> str:
    process = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert process.returncode == 0, process.stdout
    return process.stdout
