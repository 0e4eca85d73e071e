"""The README's application on typical hosted databases: behind PgBouncer, or with mandatory TLS."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.core.outbox.readme import run_readme
from tests.support.servers.mysql import MysqlServer
from tests.support.servers.pgbouncer import run_pgbouncer


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.full("postgresql")
def test_the_application_runs_behind_a_transaction_pooler(postgresql_url: str, tmp_path: Path, driver: str) -> None:
    """The second run finds the prepared statements of the first on the server connections."""
    with run_pgbouncer(postgresql_url) as url:
        for _ in range(2):
            run_readme(tmp_path, url.replace("postgresql:", f"postgresql+{driver}:"))


@pytest.mark.xdist_group("mysql")
def test_the_application_runs_where_connections_must_be_encrypted(
    mysql_server: MysqlServer, mysql_url: str, tmp_path: Path
) -> None:
    mysql_server.execute("SET GLOBAL require_secure_transport = ON")  # Unix sockets count as secure
    try:
        run_readme(tmp_path, mysql_server.encrypted(mysql_url))
    finally:
        mysql_server.execute("SET GLOBAL require_secure_transport = OFF")
