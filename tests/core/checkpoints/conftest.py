"""A restorable broker of each kind."""

from functools import partial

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
    "valkey": partial(run_restorable_redis, kind="valkey"),
}
"""For each broker, a context manager that takes an empty folder."""


def restorable_params(*names):
    """Return these brokers as parameters. Those that start a server run in their part of `make test-full`."""
    return [pytest.param(name, marks=[] if name == "embedded" else pytest.mark.full(name)) for name in names]


@pytest.fixture(params=restorable_params(*BROKERS))
def broker(request, tmp_path):
    with BROKERS[request.param](tmp_path) as restorable:
        yield restorable
