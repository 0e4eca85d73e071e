from pathlib import Path

import pytest

from reliamq import Reliamq
from tests.core.serializers.support import StoppableRegistry, new_app


@pytest.fixture
def registry() -> StoppableRegistry:
    return StoppableRegistry()


@pytest.fixture
def app(tmp_path: Path, registry: StoppableRegistry) -> Reliamq:
    return new_app(tmp_path, registry)
