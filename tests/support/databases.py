"""The databases and drivers that the tests of the SQL stores run on."""

from __future__ import annotations

from pathlib import Path

import pytest
from _pytest.mark.structures import ParameterSet

from tests.support.tiers import full

__all__ = ["DRIVERS", "KINDS", "MYSQL", "asyncpg_in_full", "database_url", "servers_in_full"]

MYSQL = pytest.param("aiomysql", marks=pytest.mark.xdist_group("mysql"), id="mysql")  # one server for the run
KINDS: list[str | ParameterSet] = [
    "sqlite",
    "psycopg",
    MYSQL,
    pytest.param("psycopg-15", marks=pytest.mark.soak, id="postgresql-15"),
]
DRIVERS: list[str | ParameterSet] = ["sqlite", "psycopg", "asyncpg", MYSQL]

asyncpg_in_full = pytest.mark.parametrize("database", ["sqlite", "psycopg", *full("asyncpg"), MYSQL], indirect=True)
"""Runs a test with every driver, and with asyncpg only in `make test-full`."""
servers_in_full = pytest.mark.parametrize("database", ["sqlite", *full("psycopg"), *KINDS[2:]], indirect=True)
"""Runs a test on every database, and on PostgreSQL only in `make test-full`."""


def database_url(request: pytest.FixtureRequest, driver: str, folder: Path) -> str:
    """Return the URL of an empty database."""
    if driver == "sqlite":
        return f"sqlite:///{folder}/app.db"
    if driver == "aiomysql":
        return str(request.getfixturevalue("mysql_url"))
    fixture = "postgresql_15_url" if driver.endswith("-15") else "postgresql_url"
    url: str = request.getfixturevalue(fixture)
    return url.replace("postgresql:", f"postgresql+{driver.removesuffix('-15')}:")
