"""Backends that were written for a release pass today's conformance suite, with their unchanged test modules."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.upgrade.released import (
    BEFORE_0_3,
    FIRST_RELEASE,
    RELEASES,
    environment,
    read_released_file,
    released_source,
)

pytestmark = [pytest.mark.full("upgrade"), pytest.mark.timeout(900)]

TEST_MODULES = {
    **dict.fromkeys(RELEASES[:2], "tests/conformance/test_embedded.py"),
    **dict.fromkeys(RELEASES[2:], "tests/backends/embedded/test_conformance.py"),
}
GUIDES = {
    RELEASES[1]: "docs/backend-author.md",
    **dict.fromkeys(RELEASES[2:], "docs/internals/writing-a-backend.md"),
}
"""The guides with a complete backend, which is built on `reliamq.logkit`."""


def run_suite(folder: Path, version: str) -> set[str]:
    """Require that the tests in a folder pass, and return the protocols for whose lack tests were skipped."""
    command = [sys.executable, "-m", "pytest", "-rs", "-p", "no:cacheprovider", "--strict-markers", "--timeout", "120"]
    done = subprocess.run(command, cwd=folder, env=environment(version), capture_output=True, text=True)

    assert done.returncode == 0, done.stdout + done.stderr
    assert int(re.search(r"(\d+) passed", done.stdout)[1]) > 50
    return set(re.findall(r"does not implement (\w+)", done.stdout))


@pytest.mark.parametrize("release", RELEASES)
def test_the_embedded_backend_of_a_release_passes(release: str, tmp_path: Path) -> None:
    """It stands in for a third-party backend that implements `reliamq.spi` directly."""
    (tmp_path / "test_conformance.py").write_text(read_released_file(release, TEST_MODULES[release]))
    if release == FIRST_RELEASE:  # it was a part of the core package, so it needs today's package name
        package = shutil.copytree(released_source(release) / "src/reliamq/embedded", tmp_path / "reliamq_embedded")
        for module in package.glob("*.py"):
            module.write_bytes(module.read_bytes().replace(b"reliamq.embedded", b"reliamq_embedded"))

    added_in_0_3 = {"KnowsIdentity", "ListsGroups", "DeletesGroups"}
    lacking = run_suite(tmp_path, f"{release} backends") & added_in_0_3

    assert lacking == (added_in_0_3 if release in BEFORE_0_3 else set())


@pytest.mark.parametrize("release", GUIDES)
def test_the_example_backend_of_a_release_passes_and_inherits_new_capabilities(release: str, tmp_path: Path) -> None:
    guide = read_released_file(release, GUIDES[release])
    files = dict(re.findall(r'```python title="(.+?)"\n(.*?)```', guide, re.DOTALL))
    files["my_package-1.dist-info/METADATA"] = "Name: my_package\nVersion: 1\n"
    files["my_package-1.dist-info/entry_points.txt"] = "[reliamq.backends]\nmybroker = my_package.plugin\n"
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)

    assert run_suite(tmp_path, "today") == {"KnowsLimits"}
