"""The tests in the testing guide work as written."""

from __future__ import annotations

from pathlib import Path

from reliamq.testing.staging import opening
from tests.support.docs import commands, python, titled

PAGE = "guides/testing.md"


def test_the_tests_of_the_guide_pass(tmp_path: Path) -> None:
    for title in ("wallet.py", "test_wallet.py"):
        (tmp_path / title).write_text(titled(PAGE, title))
    arguments = commands(PAGE, "pytest")[0]

    assert "2 passed" in python(tmp_path, "-m", "pytest", *arguments, "-p", "no:cacheprovider")


def test_the_guide_exports_the_variables_that_the_harness_reads() -> None:
    names = [assignment.partition("=")[0] for (assignment,) in commands(PAGE, "export")]

    assert names == [opening.BROKER, opening.DATABASE]
