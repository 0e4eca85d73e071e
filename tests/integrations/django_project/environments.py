"""A second virtual environment with the oldest Django that reliamq supports."""

from __future__ import annotations

from pathlib import Path

from tests import ROOT
from tests.support.installing.virtual_environments import python_with

__all__ = ["oldest_python"]

PACKAGES = ["--editable", f"{ROOT}[django,postgres,mysql,testing]", "django==5.2.*", "msgspec"]


def oldest_python() -> Path:
    """Return the environment's Python. Create the environment if it is missing, or if its requirements have changed."""
    return python_with("django", PACKAGES)
