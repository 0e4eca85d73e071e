"""The source of each released version, and processes that run it or today's.

All run in this environment: the same Python, and the same clients unless a release needs an older one. Python finds
``reliamq`` in the first folder of its path that has it, and the backends by the entry points of the distribution beside
it.
"""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import zipfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from filelock import FileLock

from tests import ROOT
from tests.support.installing import InstallationError, run_installer
from tests.support.selection import require_tier
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

__all__ = [
    "BEFORE_0_3",
    "BEFORE_0_4",
    "FIRST_RELEASE",
    "LATEST_RELEASE",
    "OLD_KAFKA_CLIENT",
    "RELEASES",
    "RELEASE_0_3",
    "TODAY",
    "environment",
    "extract_released",
    "read_released_file",
    "released_clients",
    "released_source",
    "run_module",
]

RELEASES = ("fd2880c", "7c8bdf0", "ff1d62d0", "fad23493", "37b8145d")
"""The released commits, oldest first. Today's version must keep their interfaces and read their data."""
FIRST_RELEASE = RELEASES[0]
LATEST_RELEASE = RELEASES[-1]
RELEASE_0_3 = RELEASES[3]
BEFORE_0_3 = RELEASES[:3]
BEFORE_0_4 = RELEASES[:4]
TODAY = ROOT / "src"
OLD_KAFKA_CLIENT = ("aiokafka==0.14.0", "async-timeout==5.0.1", "packaging==26.4")
"""The releases before 0.4 cannot import aiokafka 0.15. The other packages are its dependencies."""
OLD_RABBITMQ_CLIENT = ("aiormq==7.2.4", "pamqp==4.0.1")
"""The newest versions that the releases up to 0.4 allow."""


def environment(version: str) -> dict[str, str]:
    """Return the environment of a process that runs a version.

    Args:
        version: ``today``, a commit, or ``COMMIT backends`` for that commit's backends under today's core.
    """
    commit, _, only_backends = version.partition(" ")
    if version == "today":
        path = [TODAY]
    else:
        source = released_source(commit)
        path = [source / "backends", TODAY] if only_backends else [source / "src", source / "backends"]
        requirements = (source / "pyproject.toml").read_text()  # the benchmarks also run other commits
        if "zstd]>=0.14,<0.15" in requirements:
            path.append(released_clients(OLD_KAFKA_CLIENT))
        if '"pamqp>=6' not in requirements:
            path.append(released_clients(OLD_RABBITMQ_CLIENT))

    return {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, (*path, ROOT)))}


def read_released_file(commit: str, path: str) -> str:
    """Return the text of a file in a release."""
    require_tier("full", "the Git history")
    command = [shutil.which("git") or "git", "show", f"{commit}:{path}"]
    return subprocess.check_output(command, cwd=ROOT, encoding="utf-8")


def released_source(commit: str) -> Path:
    """Return the folder of a release, which is extracted from Git on first use."""
    require_tier("full", "the Git history")
    return _cached_folder(commit, partial(_unpack, commit))


def released_clients(packages: Sequence[str]) -> Path:
    """Return a folder with these packages, which are installed on first use."""
    name = "-".join([*packages, sysconfig.get_config_var("SOABI")])
    return _cached_folder(name, partial(_install_clients, packages))


def _cached_folder(name: str, fill: Callable[[Path], None]) -> Path:
    folder = ROOT / "build" / "released" / name
    folder.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(f"{folder}.lock"):  # several test processes may want it at once
        if not folder.exists():
            unfinished = Path(f"{folder}.unfinished")
            shutil.rmtree(unfinished, ignore_errors=True)
            fill(unfinished)
            unfinished.rename(folder)
    return folder


def _install_clients(packages: Sequence[str], folder: Path) -> None:
    """Use uv, or pip if uv cannot reach the package index."""
    subject = "the releases' clients from PyPI"
    install = ["pip", "install", "--quiet", "--no-deps", "--target", folder, *packages]
    try:
        run_installer(subject, [sys.executable, "-m", "uv", *install, "--python", sys.executable])
    except InstallationError:
        run_installer(subject, [sys.executable, "-m", *install])


def extract_released(commit: str, folder: Path, *paths: str) -> None:
    """Copy files and folders of a release into `folder`."""
    require_tier("full", "the Git history")
    command = [shutil.which("git") or "git", "archive", "--format=zip", commit, *paths]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True)
    if archive.returncode:
        reason = archive.stderr.decode(errors="replace").strip()
        raise RuntimeError(
            f"the upgrade tests cannot read the released commit {commit} from Git "
            f"({reason}); in a shallow clone, run: git fetch --unshallow"
        )
    with zipfile.ZipFile(io.BytesIO(archive.stdout)) as files:
        files.extractall(folder)


def _unpack(commit: str, folder: Path) -> None:
    extract_released(commit, folder, "src", "pyproject.toml")
    (folder / "backends").mkdir()
    for package in (folder / "src").glob("reliamq_*"):
        package.rename(folder / "backends" / package.name)
    _install(folder)


def _install(folder: Path) -> None:
    """Write what an installation would: the entry points by which the released version finds its backends."""
    project = tomllib.loads((folder / "pyproject.toml").read_text())["project"]
    distribution = folder / "src" / f"{project['name']}-{project['version']}.dist-info"
    distribution.mkdir()
    (distribution / "METADATA").write_text(f"Name: {project['name']}\nVersion: {project['version']}\n")
    with (distribution / "entry_points.txt").open("w") as file:
        for group, points in {"console_scripts": project["scripts"], **project["entry-points"]}.items():
            file.writelines([f"[{group}]\n", *(f"{name} = {place}\n" for name, place in points.items())])


def run_module(version: str, module: str, *, input: str = "") -> str:
    """Run a module of the tests under a version, and return its output."""
    command = [sys.executable, "-m", module]
    done = subprocess.run(
        command, env=environment(version), input=input, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS
    )
    assert done.returncode == 0, done.stderr
    return done.stdout
