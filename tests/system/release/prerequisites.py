"""Finds out at the start what would otherwise fail a step an hour later."""

import shutil
import subprocess
from pathlib import Path

import psutil

import reliamq
from tests import ROOT
from tests.support.checkout import git
from tests.support.installing import InstallationError
from tests.system.chaos.clusters import broker_class
from tests.system.chaos.infrastructure import sandbox
from tests.system.release.steps import STEPS, Cell
from tests.system.upgrade.released import RELEASES

GIB = 1 << 30
MEMORY_GIB = 8
DISK_GIB = 5


def missing_prerequisites(names):
    """Yield what these steps lack, each with its fix."""
    if not Path(reliamq.__file__).resolve().is_relative_to(ROOT.resolve() / "src"):
        yield f"Python imports {reliamq.__file__} instead of this checkout. Unset PYTHONPATH, or run `make clean`."
    if shutil.disk_usage(ROOT).free < DISK_GIB * GIB:
        yield f"The environments and logs need {DISK_GIB} GiB of disk space. Free that much in {ROOT}."
    if any(name.startswith("scale-") for name in names) and psutil.virtual_memory().available < MEMORY_GIB * GIB:
        yield f"The scale steps need {MEMORY_GIB} GiB of free memory. Stop other processes, or use a larger machine."
    if "upgrade" in names:
        yield from _check_history()
    if brokers := {STEPS[name].broker for name in names if isinstance(STEPS[name], Cell)}:
        yield from _check_fault_injection(brokers)


def _check_history():
    for commit in RELEASES:
        try:
            git("cat-file", "-e", commit)
        except subprocess.CalledProcessError:
            yield f"The step 'upgrade' needs the released commit {commit}. Run `git fetch --unshallow`."


def _check_fault_injection(brokers):
    try:
        if reason := sandbox.missing_requirement():
            yield f"Fault injection cannot run: {reason}. Run `sudo make release-check` on a Linux host."
            return
        for broker in brokers:
            broker_class(broker).install()
    except InstallationError as error:
        yield str(error)
