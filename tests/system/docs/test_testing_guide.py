"""The tests in the testing guide work as written."""

from __future__ import annotations

from pathlib import Path

import pytest

from reliamq.testing.staging import opening
from tests.support.docs import commands, python, titled, untitled

PAGE = "guides/testing.md"


@pytest.mark.full("tutorial")
def test_the_tests_of_the_guide_pass(tmp_path: Path) -> None:
    for title in ("wallet.py", "test_wallet.py"):
        (tmp_path / title).write_text(titled(PAGE, title))
    arguments = commands(PAGE, "pytest")[0]

    assert "2 passed" in python(tmp_path, "-m", "pytest", *arguments, "-p", "no:cacheprovider")


def test_the_guide_exports_the_variables_that_the_harness_reads() -> None:
    names = [assignment.partition("=")[0] for (assignment,) in commands(PAGE, "export")]

    assert names == [opening.BROKER, opening.DATABASE]


@pytest.mark.full("tutorial")
def test_the_faulty_saga_fails_as_shown_and_passes_after_the_fix(tmp_path: Path) -> None:
    saga = titled(PAGE, "booking.py")
    (tmp_path / "booking.py").write_text(saga)
    (tmp_path / "test_booking.py").write_text(titled(PAGE, "test_booking.py"))

    with pytest.raises(AssertionError) as failure:
        python(tmp_path, "-B", "-m", "pytest")
    for line in untitled(PAGE, "text", "this arrival order").splitlines():
        assert line in str(failure.value)

    (tmp_path / "booking.py").write_text(saga.replace("None:\n    pass", "None:\n    saga.send(refunds, event)"))
    assert "1 passed" in python(tmp_path, "-m", "pytest")
