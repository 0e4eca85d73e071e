"""The example project on each Django version and database. Django is never set up in pytest's own process."""

from __future__ import annotations

import sys
from collections.abc import Collection
from pathlib import Path

import pytest
from _pytest.mark.structures import ParameterSet

from tests.integrations.django_project.environments import oldest_python
from tests.integrations.django_project.project import Project
from tests.support.databases import database_url

DRIVERS = {"sqlite": "sqlite", "postgresql": "psycopg", "mysql": "aiomysql"}


def matrix(*default: str, full: Collection[str] = ()) -> pytest.MarkDecorator:
    """Run a test with the installed and the oldest Django, on each database.

    Args:
        default: The combinations for `make test`, such as "installed-sqlite".
        full: The combinations for `make test-full`. All others run in `make soak`.
    """

    def parameter(name: str) -> ParameterSet:
        marks = [pytest.mark.xdist_group("mysql")] if name.endswith("mysql") else []
        if name not in default:
            marks.append(pytest.mark.full if name in full else pytest.mark.soak)
        return pytest.param(name, marks=marks)

    parameters = [parameter(f"{django}-{database}") for django in ("installed", "oldest") for database in DRIVERS]
    return pytest.mark.parametrize("project", parameters, indirect=True)


@pytest.fixture
def project(request: pytest.FixtureRequest, tmp_path: Path) -> Project:
    """A project with an empty database. The default is the installed Django, on SQLite."""
    django, database = getattr(request, "param", "installed-sqlite").split("-")
    python = oldest_python() if django == "oldest" else Path(sys.executable)
    return Project(tmp_path / "project", python, database_url(request, DRIVERS[database], tmp_path))
