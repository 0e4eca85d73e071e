import pytest

from tests.support.databases import DRIVERS, database_url


@pytest.fixture(params=DRIVERS)
def database(request, tmp_path) -> str:
    return database_url(request, request.param, tmp_path)
