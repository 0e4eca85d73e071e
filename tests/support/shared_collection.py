"""A pytest plugin that lets the first worker of xdist collect the tests before the others start.

The others then find all bytecode cached, and import only the modules that have a selected test. xdist fails the run
unless all workers collect the same tests.
"""

import json

import pytest
from filelock import FileLock

from tests.support.run import run_folder

SELECTED_MODULES = pytest.StashKey[set[str]]()


@pytest.hookimpl(wrapper=True)
def pytest_collection(session):
    if not hasattr(session.config, "workerinput"):
        return (yield)

    listing = run_folder() / f"modules-{session.config.workerinput['testrunuid']}.json"
    with FileLock(f"{listing}.lock"):
        if not listing.exists():
            result = yield
            listing.write_text(json.dumps(list({str(item.path) for item in session.items})))
            return result

    session.config.stash[SELECTED_MODULES] = set(json.loads(listing.read_text()))
    return (yield)


def pytest_ignore_collect(collection_path, config):
    selected = config.stash.get(SELECTED_MODULES, None)
    if selected is not None and collection_path.match("test_*.py") and str(collection_path) not in selected:
        return True
    return None
