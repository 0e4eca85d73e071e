"""Initializes a database server's data directory once per test run. Each server gets a copy, which is much faster."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

from filelock import FileLock

from tests.support.run import run_folder
from tests.support.servers.short_lived import user_for


def create_data_directory(data: Path, name: str, initialize: Callable[[Path], None]) -> None:
    """Create a data directory.

    Args:
        data: Its path. The parent folder must exist.
        name: Identifies the server's program and version.
        initialize: Creates a data directory at the given path.
    """
    if run_folder() is None:
        initialize(data)
        return

    template = run_folder() / f"template-{name}"
    with FileLock(f"{template}.lock"):
        if not (template / "complete").exists():
            shutil.rmtree(template, ignore_errors=True)
            template.mkdir()
            initialize(template / "data")
            (template / "complete").touch()

    shutil.copytree(template / "data", data, copy_function=shutil.copyfile)
    if user := user_for(data):
        for path in data.rglob("*"):
            os.chown(path, user, -1)
