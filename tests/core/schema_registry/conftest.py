"""A scripted registry for each test."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.scripted_registry import ScriptedRegistry, scripted_registry


@pytest.fixture
def server() -> Iterator[ScriptedRegistry]:
    with scripted_registry() as registry:
        yield registry
