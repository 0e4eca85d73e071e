"""Distinguishes the user's own code from installed packages and other files."""

from __future__ import annotations

import os
import sys
import sysconfig
from functools import cache
from pathlib import Path

import reliamq
from reliamq.settings.errors import ENV_FILE, SETTINGS_FILE

__all__ = ["is_ignored", "is_installed", "is_source", "source_roots"]

SETTINGS_FILES = (SETTINGS_FILE.name, ENV_FILE, "pyproject.toml")
PACKAGE_DIRECTORIES = ("site-packages", "dist-packages")
IGNORED_DIRECTORIES = ("__pycache__", "node_modules", *PACKAGE_DIRECTORIES)
ENVIRONMENT_MARKERS = ("pyvenv.cfg", "conda-meta")


def source_roots() -> list[Path]:
    """Return the working directory, and the other directories on `sys.path` that hold the user's own code."""
    roots = [Path.cwd()]
    for path in (Path(entry).resolve() for entry in sys.path):
        if path.is_dir() and not is_installed(path) and not is_ignored(path) and path not in roots:
            roots.append(path)
    return roots


@cache
def is_installed(directory: Path) -> bool:
    """Return whether a resolved directory belongs to Python, to an installed package or to reliamq."""
    if any(name in directory.parts for name in PACKAGE_DIRECTORIES):
        return True
    return any(map(directory.is_relative_to, _installation_roots()))


def is_source(name: str) -> bool:
    """Return whether a change to a file with this name causes a reload."""
    return name in SETTINGS_FILES or (name.endswith(".py") and not name.startswith("."))


def is_ignored(directory: Path) -> bool:
    """Return whether the search for source files skips this directory."""
    if directory.name.startswith(".") or directory.name in IGNORED_DIRECTORIES:
        return True
    return any(os.path.exists(directory / marker) for marker in ENVIRONMENT_MARKERS)


@cache
def _installation_roots() -> list[Path]:
    paths = sysconfig.get_paths()
    roots = [Path(paths[name]).resolve() for name in ("stdlib", "platstdlib", "purelib", "platlib", "scripts")]
    return [*roots, Path(reliamq.__file__).resolve().parent.parent]
