"""A restorable broker of each kind."""

import pytest

from tests.servers.restorable import run_restorable_embedded, run_restorable_nats, run_restorable_postgresql

BROKERS = {
    "embedded": run_restorable_embedded,
    "nats": run_restorable_nats,
    "postgresql": run_restorable_postgresql,
}
"""For each broker, a context manager that takes an empty folder."""


@pytest.fixture(params=BROKERS)
def broker(request, tmp_path):
    with BROKERS[request.param](tmp_path) as restorable:
        yield restorable
