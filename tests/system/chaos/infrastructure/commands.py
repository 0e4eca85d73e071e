"""Runs system commands, and waits for conditions."""

import shutil
import subprocess

from tests.support.waiting import wait_until


class SetupError(RuntimeError):
    """The suite could not build or repair its environment. This says nothing about reliamq."""


def execute(*command, **options):
    """Run a command and return its output. Raises SetupError with the output if it fails."""
    arguments = [str(part) for part in command]
    arguments[0] = shutil.which(arguments[0]) or arguments[0]

    result = subprocess.run(arguments, check=False, capture_output=True, text=True, timeout=180, **options)
    if result.returncode:
        raise SetupError(f"{' '.join(arguments)} exited with {result.returncode}: {result.stdout}{result.stderr}")
    return result.stdout


def wait_for(condition, description, seconds=180, interval=0.3):
    """Return the first true result of ``condition``. Raises SetupError after ``seconds``."""
    try:
        return wait_until(condition, seconds, interval=interval)
    except TimeoutError as error:
        raise SetupError(f"timed out waiting for {description}: {error}") from error
