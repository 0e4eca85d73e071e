"""A second virtual environment with the newest Django, which needs a newer Python than reliamq does."""

from __future__ import annotations

import hashlib
import sys
from pathlib import Path

from filelock import FileLock

from tests import ROOT
from tests.support.installing import program
from tests.support.installing.cache import InstallationError, run_installer

__all__ = ["newest_python"]

FOLDER = ROOT / "build" / "django"
"""It is not in the per-user cache, because it has an editable installation of this checkout."""
PACKAGES = ["--editable", f"{ROOT}[django,postgres,mysql,testing]", "django>=6", "msgspec"]


def newest_python() -> Path:
    """Return the environment's Python. Create the environment if it is missing, or if its requirements have changed."""
    base_python = program("python", "python")
    python = FOLDER / "bin" / "python"
    stamp = FOLDER / "requirements.sha256"
    requirements = repr([base_python, PACKAGES, (ROOT / "pyproject.toml").read_bytes()])
    digest = hashlib.sha256(requirements.encode()).hexdigest()

    FOLDER.parent.mkdir(exist_ok=True)
    with FileLock(f"{FOLDER}.lock"):  # several processes run tests
        if not stamp.exists() or stamp.read_text() != digest:
            run_installer("a virtual environment", [base_python, "-m", "venv", "--clear", "--without-pip", FOLDER])
            _install(python)
            stamp.write_text(digest)
    return python


def _install(python: Path) -> None:
    """Use uv, or pip if uv cannot reach the package index."""
    uv = ["uv", "pip", "install", "--compile-bytecode", "--python", python]
    pip = ["pip", "--python", python, "install"]
    try:
        run_installer("Django from PyPI", [sys.executable, "-m", *uv, "--quiet", *PACKAGES])
    except InstallationError:
        run_installer("Django from PyPI", [sys.executable, "-m", *pip, "--quiet", *PACKAGES])
