"""How hard a run tries: ``make test`` at what tells most, ``make soak`` at all."""

import os

import pytest
from _pytest.mark.structures import ParameterSet

__all__ = ["examples", "slow"]


def examples(count: int) -> int:
    """That a property of what has state has to pass: as many in ``make test``, twenty times that in ``make soak``."""
    return count * int(os.environ.get("TESTS_EFFORT", "1"))


def slow(*values: object) -> list[ParameterSet]:
    """A parameter's values that only ``make soak`` tries."""
    return [pytest.param(value, marks=pytest.mark.slow) for value in values]
