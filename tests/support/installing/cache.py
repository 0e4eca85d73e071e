"""The cache of installations, which all checkouts of one user share."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from filelock import FileLock

INSTALL_TIMEOUT_SECONDS = 1800
REASON_LINES = 6


class InstallationError(RuntimeError):
    """A program is missing or could not be installed. The message names the cause and the fix."""


def _cache_folder() -> Path:
    if configured := os.environ.get("TESTS_CACHE"):
        return Path(configured).resolve()
    if os.geteuid() == 0:
        # Databases refuse to run as root, and the user who runs them instead cannot read root's home directory.
        return Path("/var/cache/reliamq")
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "reliamq"


CACHE = _cache_folder()


def installed(name: str, install: Callable[[Path], object]) -> Path:
    """Return the folder of an installation, and call `install` to fill it unless it is complete.

    A marker file records completion. The folder cannot be renamed into place, because programs embed their path.
    """
    folder = CACHE / name
    marker = folder / ".complete"
    if marker.exists():
        return folder

    try:
        CACHE.mkdir(parents=True, exist_ok=True)
        lock = FileLock(f"{folder}.lock").acquire()
    except OSError as error:
        raise InstallationError(f"cannot write to {CACHE}: {error}. Set TESTS_CACHE to a writable folder.") from None

    with lock:
        if not marker.exists():
            sys.stderr.write(f"Installing {name} into {CACHE}\n")
            started = time.monotonic()

            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            install(folder)
            marker.touch()
            sys.stderr.write(f"Installed {name} in {time.monotonic() - started:.0f} s\n")
    return folder


def run_installer(subject: str, command: Sequence[object], *, progress: bool = False, **environment: str) -> None:
    """Run a command that downloads something.

    Args:
        subject: What it downloads, and from where.
        command: The program and its arguments.
        progress: Whether the command's standard error has progress bars, which the user should see.
        environment: Additional environment variables.

    Raises:
        InstallationError: The command failed or timed out.
    """
    try:
        result = subprocess.run(
            list(map(str, command)),
            env=os.environ | environment,
            stdout=subprocess.PIPE,
            stderr=None if progress else subprocess.STDOUT,
            text=True,
            timeout=INSTALL_TIMEOUT_SECONDS,
            umask=0o022,
        )
    except subprocess.TimeoutExpired:
        reason = f"no result after {INSTALL_TIMEOUT_SECONDS} s"
    else:
        if result.returncode == 0:
            return
        reason = "\n  ".join(result.stdout.strip().splitlines()[:REASON_LINES]) or f"exit code {result.returncode}"

    raise InstallationError(
        f"cannot install {subject}:\n  {reason}\n"
        "Check the network connection and the free disk space, and run the command again. "
        'For proxies, mirrors and programs on the PATH, see "Servers" in CONTRIBUTING.md.'
    )
