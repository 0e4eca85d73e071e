from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.databases import database_url


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The URL of an empty database, by default SQLite."""
    return database_url(request, getattr(request, "param", "sqlite"), tmp_path)
