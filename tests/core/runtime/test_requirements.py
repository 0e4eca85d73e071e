"""The versions of libraries that reliamq accepts, and what it says about the others."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests import ROOT
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
OPEN_BACKEND = "from reliamq.backends import open_backend; open_backend({!r})".format
OPEN_ENGINE = "from reliamq.database import open_sync_engine\nwith open_sync_engine('postgresql://127.0.0.1/app'): pass"


def requirements_of(extra: str) -> list[Requirement]:
    found = []
    for requirement in map(Requirement, PROJECT["optional-dependencies"][extra]):
        if requirement.name == "reliamq":
            found += [nested for name in requirement.extras for nested in requirements_of(name)]
        else:
            found.append(requirement)
    return found


@pytest.mark.parametrize(
    "pin",
    ["redis==5.2.1", "redis==7.1.0", "fastapi==0.115.0", "starlette==0.38.6", "litestar==2.19.0", "anyio==4.6.2"],
)
def test_the_pins_of_existing_applications_are_accepted(pin: str) -> None:
    name, _, version = pin.partition("==")
    requirements = [*map(Requirement, PROJECT["dependencies"]), *requirements_of("all")]

    assert {version in requirement.specifier for requirement in requirements if requirement.name == name} == {True}


def test_the_production_instructions_install_neither_pytest_nor_an_unused_driver() -> None:
    (extras,) = re.findall(r"pip install '\.\[(.+?)\]'", (ROOT / "docs/operations/production.md").read_text())

    installed = {requirement.name for extra in extras.split(",") for requirement in requirements_of(extra)}
    assert not installed & {"pytest", "asyncpg"}


def run_with(folder: Path, program: str, **versions: str) -> subprocess.CompletedProcess[str]:
    """Run a program for which the package metadata has these versions, and the modules in `folder` come first."""
    for name, version in versions.items():
        metadata = folder / f"{name}-{version}.dist-info"
        metadata.mkdir()
        (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")

    path = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))
    return subprocess.run(
        [sys.executable, "-c", program],
        env={**os.environ, "PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=PROGRAM_TIMEOUT_SECONDS,
    )


@pytest.mark.parametrize("scheme", ["redis", "rediss+sentinel"])
def test_an_old_redis_client_is_refused_with_both_versions_and_the_fix(tmp_path: Path, scheme: str) -> None:
    done = run_with(tmp_path, OPEN_BACKEND(f"{scheme}://127.0.0.1"), redis="4.6.0")

    assert done.stderr.rstrip().endswith(
        "'redis' needs redis 5.2 or newer, but 4.6.0 is installed; run: pip install 'redis[hiredis]<9,>=5.2'"
    )


def test_a_scheme_that_is_not_named_after_its_backend_reports_the_old_client_too(tmp_path: Path) -> None:
    done = run_with(tmp_path, OPEN_BACKEND("valkey://127.0.0.1"), redis="4.6.0")

    assert "needs redis 5.2 or newer, but 4.6.0 is installed" in done.stderr


@pytest.mark.parametrize(
    ("library", "program", "expected"),
    [
        ("aiokafka", OPEN_BACKEND("kafka://127.0.0.1"), "OutdatedLibrary: 'kafka' needs aiokafka 0.14 or newer"),
        ("litestar", "import reliamq.litestar", "ImportError: 'litestar' needs litestar 2.15 or newer"),
    ],
    ids=["backend", "framework"],
)
def test_a_failed_import_names_the_library_that_is_too_old(
    tmp_path: Path, library: str, program: str, expected: str
) -> None:
    (tmp_path / f"{library}.py").touch()

    done = run_with(tmp_path, program, **{library: "0.9"})

    assert f"{expected}, but 0.9 is installed; run: pip install '{library}" in done.stderr.splitlines()[-1]


def test_a_missing_client_is_not_blamed_on_another_library(tmp_path: Path) -> None:
    (tmp_path / "aiokafka.py").write_text("raise ModuleNotFoundError(name='aiokafka')")

    done = run_with(tmp_path, OPEN_BACKEND("kafka://127.0.0.1"), httpx="0.9")

    assert done.stderr.rstrip().endswith("which is not installed; run: pip install 'reliamq[kafka]'")


@pytest.mark.parametrize(
    ("library", "version", "program", "bound"),
    [
        ("aiokafka", "0.13.0", OPEN_BACKEND("kafka://127.0.0.1"), "needs 0.14 or newer"),
        ("starlette", "0.37.1", "import reliamq.starlette", "needs 0.37.2 or newer"),
        ("psycopg", "30.0.0.dev1", OPEN_ENGINE, "supports only versions before"),
    ],
    ids=["backend", "framework", "driver"],
)
def test_a_library_that_works_outside_its_bounds_is_logged_once(
    tmp_path: Path, library: str, version: str, program: str, bound: str
) -> None:
    done = run_with(tmp_path, f"{program}\n{program}", **{library: version})

    assert done.returncode == 0, done.stderr
    assert done.stderr.count(f"{library} {version} is installed, but reliamq {bound}") == 1


def test_unused_libraries_are_not_reported(tmp_path: Path) -> None:
    program = f"{OPEN_ENGINE}\n{OPEN_BACKEND('amqp://127.0.0.1')}"

    done = run_with(tmp_path, program, asyncpg="0.9", aiokafka="0.9", redis="4.6.0")

    assert (done.returncode, done.stderr) == (0, "")
