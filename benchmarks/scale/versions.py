"""The two versions of reliamq that are compared."""

from __future__ import annotations

import tomllib

from tests.system.upgrade.released import LATEST_RELEASE, read_released_file

from benchmarks.figures import OURS

RELEASED = "last release"
VERSIONS = {OURS: "today", RELEASED: LATEST_RELEASE}


def released_version() -> dict[str, str]:
    """Return the last release's entry for `Figures.versions`."""
    project = tomllib.loads(read_released_file(LATEST_RELEASE, "pyproject.toml"))["project"]
    return {RELEASED: f"{project['version']} ({LATEST_RELEASE})"}
