"""The PostgreSQL server that other tests use."""

import threading
import time

import psycopg
import pytest

from tests.support.servers.postgresql import run_postgresql

pytestmark = pytest.mark.server


def test_each_test_gets_an_empty_database_of_a_real_server(postgresql_url: str) -> None:
    with psycopg.connect(postgresql_url) as connection:
        (version,) = connection.execute("SELECT version()").fetchone() or ("",)
        (tables,) = connection.execute("SELECT count(*) FROM pg_tables WHERE schemaname = 'public'").fetchone() or (-1,)

    assert version.startswith("PostgreSQL")
    assert tables == 0


@pytest.mark.full
def test_a_server_outlives_the_thread_that_restarted_it() -> None:
    with run_postgresql() as server:
        server.process.stop()
        restarting = threading.Thread(target=server.process.start)
        restarting.start()
        restarting.join()

        time.sleep(0.2)  # a parent-death signal would arrive meanwhile
        assert server.is_ready()
