"""An application on a broker in memory, and the frameworks."""

from __future__ import annotations

import uuid
from pathlib import Path

import pytest

from reliamq import Reliamq
from tests.support.local_app import settings


@pytest.fixture
def app(tmp_path: Path) -> Reliamq:
    return Reliamq(settings(f"memory://{uuid.uuid4()}", tmp_path))


@pytest.fixture(params=["fastapi", "litestar", "starlette"])
def framework(request: pytest.FixtureRequest) -> str:
    return str(request.param)
