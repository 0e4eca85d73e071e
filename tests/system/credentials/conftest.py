from pathlib import Path

import pytest

from tests.system.credentials.shop import OLD_PASSWORD, replace_file


@pytest.fixture(autouse=True)
def _every_outage_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a warning about the lost connection delays the one about the rejected login by half a minute."""
    monkeypatch.setattr("reliamq.runtime.outage_log.INTERVAL_SECONDS", 0.0)


@pytest.fixture
def password_file(tmp_path: Path) -> Path:
    return replace_file(tmp_path / "password", OLD_PASSWORD)


@pytest.fixture
def local_database(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/app.db"


@pytest.fixture
def local_broker(tmp_path: Path) -> str:
    return f"embedded:///{tmp_path}/broker.db"
