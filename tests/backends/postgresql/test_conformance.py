"""PostgreSQL keeps every promise as a broker: version 18, and in the long forms 15, 17, and 18 behind PgBouncer."""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from reliamq.backends import open_backend
from reliamq.testing.conformance import *  # noqa: F403  # the kit's tests
from reliamq.testing.harness import MakeBackend
from tests.support.servers.cluster import free_ports
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.servers.postgresql import PORTS, postgresql_15, postgresql_17, postgresql_18, run_postgresql
from tests.support.servers.restorable import run_restorable_postgresql

pytestmark = pytest.mark.xdist_group("postgresql")
PROGRAMS = {"18": postgresql_18, "15": postgresql_15, "17": postgresql_17, "pgbouncer": postgresql_18}


@pytest.fixture(
    scope="module", params=[pytest.param(one, marks=[pytest.mark.soak] * (one != "18")) for one in PROGRAMS]
)
def backend_url(request: pytest.FixtureRequest) -> Iterator[str]:
    pooled = request.param == "pgbouncer"
    with ExitStack() as stack:
        server = stack.enter_context(
            run_postgresql(PROGRAMS[request.param], port=None if pooled else free_ports(1, PORTS)[0])
        )
        url = stack.enter_context(run_pgbouncer(server.url("postgres"))) if pooled else server.url("postgres")
        yield f"{url}?member_timeout_seconds=3&trim_interval_seconds=0.5"


@pytest.fixture
def make_backend(backend_url: str) -> MakeBackend:
    return lambda: open_backend(backend_url)


@pytest.fixture
def restorable_broker(tmp_path):
    with run_restorable_postgresql(tmp_path) as broker:
        yield broker
