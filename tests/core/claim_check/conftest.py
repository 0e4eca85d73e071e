from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.core.claim_check.support import Billing, StubStore, run_stub
from tests.support.timeouts import TIMEOUT_SECONDS


@pytest.fixture(autouse=True)
def _long_store_check_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """A check of the store that timed out under load would be an outage, where tests expect the response."""
    for module in ("store", "lifecycle"):
        monkeypatch.setattr(f"reliamq.claim_check.{module}.CHECK_SECONDS", TIMEOUT_SECONDS)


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
