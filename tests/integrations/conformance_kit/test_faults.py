"""The conformance kit can fail: a backend broken on purpose fails the promises that it breaks, and no others."""

from __future__ import annotations

import json
import os
import sys
import textwrap
from pathlib import Path
from typing import Any

import pytest

from reliamq.testing.faults import FAULTS
from tests.support.forked import exit_code_of
from tests.support.tiers import full, soak
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

PLUGINS = ("-p", "anyio", "-p", "pytest_timeout", "-p", "no:cacheprovider")

SUITE = """
    import uuid

    import pytest


    from reliamq.backends import open_backend
    from reliamq.testing.conformance import *
    from reliamq.testing.faults import FAULTS

    from tests.support.virtual_time import virtual_time

    @pytest.fixture
    def make_backend(virtual_time):  # many tests fail by a timeout
        name = uuid.uuid4()
        return lambda: FAULTS[{fault!r}].wrap(open_backend(f"memory://{{name}}"))
"""

CONFTEST = """
    import json

    import pytest

    from reliamq.testing.faults import FAULTS

    pytest_plugins = ["reliamq.testing.plugin"]
    expected = FAULTS[{fault!r}].breaks
    failed = set()

    def promises(item):
        return {{number for marker in item.iter_markers("promise") for number in marker.args}}

    def pytest_itemcollected(item):
        item.user_properties += [("promise", number) for number in promises(item)]

    def pytest_collection_modifyitems(items):
        if {only_expected!r}:
            items[:] = [item for item in items if promises(item) & expected]

    def pytest_runtest_setup(item):
        if {only_expected!r} and promises(item) & expected <= failed:
            pytest.skip("an earlier test has failed these promises")

    def pytest_runtest_logreport(report):
        if report.failed:
            failed.update(number for _, number in report.user_properties)

    def pytest_sessionfinish(session):
        counts = {{"failed": sorted(failed), "collected": session.testscollected}}
        session.config.rootpath.joinpath("result.json").write_text(json.dumps(counts))
"""


def covering_faults() -> set[str]:
    """Return faults that together break all promises."""
    chosen = set[str]()
    broken = set[str]()
    for name in sorted(FAULTS, key=lambda name: -len(FAULTS[name].breaks)):
        if not FAULTS[name].breaks <= broken:
            chosen.add(name)
            broken |= FAULTS[name].breaks
    return chosen


COVERING_FAULTS = sorted(covering_faults())


@pytest.mark.parametrize(
    "fault", [COVERING_FAULTS[0], *full(*COVERING_FAULTS[1:]), *soak(*sorted(FAULTS.keys() - COVERING_FAULTS))]
)
def test_a_broken_backend_fails_the_promises_that_it_breaks(fault: str, tmp_path: Path) -> None:
    result, output = run(fault, tmp_path, only_expected=True)

    assert set(result["failed"]) == FAULTS[fault].breaks, output


@pytest.mark.soak  # the whole kit for each fault
@pytest.mark.parametrize("fault", FAULTS)
def test_a_broken_backend_fails_no_other_promise(fault: str, tmp_path: Path) -> None:
    result, output = run(fault, tmp_path, only_expected=False)

    assert result["collected"] >= 55, output
    assert set(result["failed"]) == FAULTS[fault].breaks, output


def run(fault: str, folder: Path, *, only_expected: bool) -> tuple[dict[str, Any], str]:
    """Run the kit on the broken backend, and return its result and its output."""
    (folder / "test_suite.py").write_text(textwrap.dedent(SUITE.format(fault=fault)))
    (folder / "conftest.py").write_text(textwrap.dedent(CONFTEST.format(fault=fault, only_expected=only_expected)))
    (folder / "pytest.ini").write_text("[pytest]\n")
    exit_code_of(_run_pytest, folder, ["-q", *PLUGINS, "--timeout", "120"], timeout=PROGRAM_TIMEOUT_SECONDS)
    result: dict[str, Any] = json.loads((folder / "result.json").read_text())
    return result, (folder / "output").read_text()[-3000:]


def _run_pytest(folder: Path, arguments: list[str]) -> None:
    os.chdir(folder)
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # loading all takes as long as the tests
    output = os.open("output", os.O_WRONLY | os.O_CREAT)
    os.dup2(output, 1)
    os.dup2(output, 2)
    sys.exit(pytest.main(arguments))


def test_every_promise_of_a_backend_has_a_fault_that_breaks_it() -> None:
    expected = {"P1", "P2", "P3", "P4", "P5", "P6", "S1", "S2", "S3"} | {f"C{n}" for n in range(1, 13)}
    broken = set().union(*(fault.breaks for fault in FAULTS.values()))

    assert expected <= broken
