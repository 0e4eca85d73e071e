"""Moves the slow variations of a test to a later tier. `tests.support.selection` defines the tiers."""

import os

import pytest

__all__ = ["examples", "full", "soak"]


def examples(count: int) -> int:
    """Return the number of examples for a property-based test: `count`, or a multiple of it in `make soak`."""
    return count * int(os.environ.get("TESTS_EFFORT", "1"))


def full(*values: object) -> list:
    """Return parameter values that run in `make test-full`."""
    return [pytest.param(value, marks=pytest.mark.full) for value in values]


def soak(*values: object) -> list:
    """Return parameter values that run in `make soak`."""
    return [pytest.param(value, marks=pytest.mark.soak) for value in values]
