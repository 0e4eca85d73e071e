"""A pytest plugin that resumes a run, and lists the parts of each test module."""

import json
from pathlib import Path

import pytest

from tests.support.selection import PARTS, is_in_part


def pytest_addoption(parser):
    group = parser.getgroup("reliamq")
    group.addoption(
        "--progress", type=Path, metavar="FILE", help="omit the tests in this file, and add those that pass"
    )
    group.addoption("--list-parts", type=Path, metavar="FILE", help="write the parts of each module to this file")


def pytest_configure(config):
    if config.option.progress is not None:
        config.pluginmanager.register(Progress(config))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    if config.option.list_parts is not None:
        modules = {}
        for item in items:
            parts = modules.setdefault(item.nodeid.partition("::")[0], [])
            parts += [part for part in PARTS if part not in parts and is_in_part(item, part)]
        config.option.list_parts.write_text(json.dumps(modules))


class Progress:
    """Appends each test that has passed, including its teardown, to a file, so that a killed run loses nothing."""

    def __init__(self, config):
        self._path = config.option.progress
        self._is_worker = hasattr(config, "workerinput")
        self._passing = set()
        self._done = config.workerinput["done"] if self._is_worker else self._path.read_text("utf-8").splitlines()

    def pytest_configure_node(self, node):
        """A worker that replaces a crashed one must collect the same tests as the others."""
        node.workerinput["done"] = self._done

    @pytest.hookimpl(trylast=True)  # after xdist has appended the groups to the ids
    def pytest_collection_modifyitems(self, config, items):
        done = set(self._done)
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in done])
        items[:] = [item for item in items if item.nodeid not in done]

    def pytest_runtest_logreport(self, report):
        if self._is_worker or not report.passed:
            return

        if report.when == "call":
            self._passing.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid in self._passing:
            with self._path.open("a", encoding="utf-8") as file:
                file.write(f"{report.nodeid}\n")
