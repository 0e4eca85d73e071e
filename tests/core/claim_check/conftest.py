from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.core.claim_check.support import Billing, StubStore, run_stub


@pytest.fixture
def bodies(tmp_path: Path) -> Path:
    """The directory of an object store."""
    folder = tmp_path / "bodies"
    folder.mkdir()
    return folder


@pytest.fixture
def billing(tmp_path: Path, bodies: Path) -> Billing:
    return Billing(tmp_path, {"url": bodies})


@pytest.fixture
def stub() -> Iterator[StubStore]:
    with run_stub() as server:
        yield server
