"""A restorable broker of each kind."""

import pytest

from tests.support.servers.restorable import run_restorable_embedded, run_restorable_nats, run_restorable_postgresql
from tests.support.servers.restorable_kafka import run_restorable_kafka
from tests.support.servers.restorable_rabbitmq import run_restorable_rabbitmq
from tests.support.servers.restorable_redis import run_restorable_redis

BROKERS = {
    "embedded": run_restorable_embedded,
    "kafka": run_restorable_kafka,
    "nats": run_restorable_nats,
    "postgresql": run_restorable_postgresql,
    "rabbitmq": run_restorable_rabbitmq,
    "valkey": run_restorable_redis,
}
"""For each broker, a context manager that takes an empty folder."""


@pytest.fixture(params=BROKERS)
def broker(request, tmp_path):
    with BROKERS[request.param](tmp_path) as restorable:
        yield restorable
