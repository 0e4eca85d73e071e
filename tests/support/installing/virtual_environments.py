"""Further virtual environments, for the tests that need other versions of packages."""

from __future__ import annotations

import hashlib
import sys
from pathlib import Path

from filelock import FileLock

from tests import ROOT
from tests.support.installing.cache import InstallationError, run_installer

__all__ = ["python_with"]


def python_with(name: str, packages: list[str]) -> Path:
    """Return an environment's Python. Create the environment if it is missing, or if its requirements have changed.

    Args:
        name: Its folder in `build`. It is not in the per-user cache, because it can refer to this checkout.
        packages: The arguments of `pip install`.
    """
    folder = ROOT / "build" / name
    python = folder / "bin" / "python"
    stamp = folder / "requirements.sha256"
    requirements = repr([sys.version, packages, (ROOT / "pyproject.toml").read_bytes()])
    digest = hashlib.sha256(requirements.encode()).hexdigest()

    folder.parent.mkdir(exist_ok=True)
    with FileLock(f"{folder}.lock"):  # several processes run tests
        if not stamp.exists() or stamp.read_text() != digest:
            run_installer("a virtual environment", [sys.executable, "-m", "venv", "--clear", "--without-pip", folder])
            _install(python, packages)
            stamp.write_text(digest)
    return python


def _install(python: Path, packages: list[str]) -> None:
    """Use uv, or pip if uv cannot reach the package index."""
    uv = ["uv", "pip", "install", "--compile-bytecode", "--python", python]
    pip = ["pip", "--python", python, "install"]
    try:
        run_installer("packages from PyPI", [sys.executable, "-m", *uv, "--quiet", *packages])
    except InstallationError:
        run_installer("packages from PyPI", [sys.executable, "-m", *pip, "--quiet", *packages])
