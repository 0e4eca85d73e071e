"""The example project on each Django and each database.  Django is never set up in pytest's own process."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from _pytest.mark.structures import ParameterSet

from tests.integrations.django_project.environments import newest_python
from tests.integrations.django_project.project import Project
from tests.support.databases import database_url

DRIVERS = {"sqlite": "sqlite", "postgresql": "psycopg", "mariadb": "aiomysql"}


def matrix(*quick: str) -> pytest.MarkDecorator:
    """Run a test with the installed and the newest Django, on each database.  quick: those that are not slow."""

    def one(django: str, database: str) -> ParameterSet:
        marks = [] if f"{django}-{database}" in quick else [pytest.mark.soak]
        return pytest.param(f"{django}-{database}", marks=marks)

    every = [one(django, database) for django in ("installed", "newest") for database in DRIVERS]
    return pytest.mark.parametrize("project", every, indirect=True)


@pytest.fixture
def project(request: pytest.FixtureRequest, tmp_path: Path) -> Project:
    """With an empty database; by default with the installed Django, on SQLite."""
    django, database = getattr(request, "param", "installed-sqlite").split("-")
    python = newest_python() if django == "newest" else Path(sys.executable)
    return Project(tmp_path / "project", python, database_url(request, DRIVERS[database], tmp_path))
