"""PostgreSQL keeps every promise as a broker: version 18, and in `make soak` 15, 17, and 18 behind PgBouncer."""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from reliamq.backends import open_backend
from reliamq.testing.conformance import *  # noqa: F403  # the kit's tests
from reliamq.testing.harness import MakeBackend
from tests.support.servers.cluster import free_ports
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.servers.postgresql import (
    PORTS,
    PostgresqlServer,
    postgresql_15,
    postgresql_17,
    postgresql_18,
    run_postgresql,
)
from tests.support.servers.restorable import run_restorable_postgresql
from tests.support.tiers import soak

pytestmark = pytest.mark.xdist_group("postgresql")
OLDER_VERSIONS = {"15": postgresql_15, "17": postgresql_17}


@pytest.fixture(scope="module", params=["18", *soak("15", "17", "pgbouncer")])
def variant(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def server(variant: str) -> Iterator[PostgresqlServer]:
    port = None if variant == "pgbouncer" else free_ports(1, PORTS)[0]
    with run_postgresql(OLDER_VERSIONS.get(variant, postgresql_18), port=port) as server:
        yield server


@pytest.fixture
def backend_url(server: PostgresqlServer, variant: str) -> Iterator[str]:
    with ExitStack() as stack:
        url = stack.enter_context(server.fresh_database())
        if variant == "pgbouncer":
            url = stack.enter_context(run_pgbouncer(url))
        yield f"{url}?member_timeout_seconds=3&trim_interval_seconds=0.5"


@pytest.fixture
def make_backend(backend_url: str) -> MakeBackend:
    return lambda: open_backend(backend_url)


@pytest.fixture
def restorable_broker(tmp_path):
    with run_restorable_postgresql(tmp_path) as broker:
        yield broker
