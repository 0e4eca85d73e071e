"""The tests in the testing guide work as written."""

from __future__ import annotations

from pathlib import Path

from reliamq.testing.staging import opening
from tests.support.docs import (
    commands,
    folder as folder,
    python,
)


def test_the_test_of_an_application_passes_and_its_variables_are_those_that_the_stage_reads(folder: Path) -> None:
    (exported, run) = commands("guides/testing.md")

    assert "1 passed" in python(folder, "-m", *run, "-p", "no:cacheprovider")
    assert [one.partition("=")[0] for one in exported[1:]] == [opening.BROKER, opening.DATABASE]
