"""A second environment, with the newest Python that can be found and the newest Django that it takes."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from filelock import FileLock

from tests import ROOT

__all__ = ["ROOT", "newest_python"]

HOME = ROOT / "build" / "django"
LEAST = (3, 12)
"""Django 6 takes no older Python."""
PACKAGES = ["--editable", f"{ROOT}[django,postgres,mysql,testing]", "django>=6"]


def newest_python() -> Path:
    """The Python of that environment.  It is made at the first call, and again when pyproject.toml has changed."""
    python, stamp = HOME / "environment" / "bin" / "python", HOME / "environment" / "made-for"
    wanted = hashlib.sha256((ROOT / "pyproject.toml").read_bytes() + repr(PACKAGES).encode()).hexdigest()
    HOME.mkdir(parents=True, exist_ok=True)
    with FileLock(HOME / "lock"):  # several processes run tests
        if not python.exists():
            _run(_newest_found() or _from_conda_forge(), "-m", "venv", "--clear", "--without-pip", python.parents[1])
        if not stamp.exists() or stamp.read_text() != wanted:
            _install(python)
            stamp.write_text(wanted)
    return python


def _newest_found() -> Path | None:
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")
    folders = [*map(Path, os.get_exec_path()), *pyenv.glob("versions/*/bin")]
    named = [(_version(one), one) for folder in folders for one in folder.glob("python3.*")]
    newest_first = sorted((pair for pair in named if pair[0] >= LEAST), reverse=True)
    return next((one for _, one in newest_first if _works(one)), None)


def _version(program: Path) -> tuple[int, int]:
    found = re.fullmatch(r"python3\.(\d+)", program.name)
    return 3, int(found[1]) if found else 0


def _works(python: Path) -> bool:
    """A shim of pyenv is on the PATH also for a version that is not chosen, and fails."""
    return subprocess.run([python, "-c", "import sqlite3, ssl, venv"], capture_output=True, timeout=60).returncode == 0


def _from_conda_forge() -> Path:
    if (micromamba := shutil.which("micromamba")) is None:
        raise RuntimeError("Django 6 needs Python 3.12 or newer; install one, or micromamba, which then fetches one")
    _run(
        micromamba, "create", "--quiet", "--yes", "--prefix", HOME / "python", "--channel", "conda-forge", "python=3.13"
    )
    return HOME / "python" / "bin" / "python"


def _install(python: Path) -> None:
    """With uv; or, as in the Makefile, with pip where uv cannot reach the packages."""
    uv = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--compile-bytecode", "--python", python]
    if subprocess.run([*uv, *PACKAGES], timeout=900).returncode:
        _run(sys.executable, "-m", "pip", "--python", python, "install", "--quiet", *PACKAGES)


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, timeout=900)
