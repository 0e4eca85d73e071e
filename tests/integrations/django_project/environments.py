"""A second virtual environment with the newest Django, which needs a newer Python than reliamq does."""

from __future__ import annotations

from pathlib import Path

from tests import ROOT
from tests.support.installing.virtual_environments import python_with

__all__ = ["newest_python"]

PACKAGES = ["--editable", f"{ROOT}[django,postgres,mysql,testing]", "django>=6", "msgspec"]


def newest_python() -> Path:
    """Return the environment's Python. Create the environment if it is missing, or if its requirements have changed."""
    return python_with("django", "python", PACKAGES)
