from pathlib import Path

import pytest

from tests.system.credentials.shop import OLD_PASSWORD, replace_file


@pytest.fixture
def password_file(tmp_path: Path) -> Path:
    return replace_file(tmp_path / "password", OLD_PASSWORD)


@pytest.fixture
def local_database(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/app.db"


@pytest.fixture
def local_broker(tmp_path: Path) -> str:
    return f"embedded:///{tmp_path}/broker.db"
