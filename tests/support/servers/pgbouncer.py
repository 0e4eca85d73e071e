"""A real PgBouncer in front of the tests' PostgreSQL, from the system's package.

It pools transactions, as hosted databases do: each transaction of a client may run on another connection.
"""

from __future__ import annotations

import shutil
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg
from sqlalchemy import make_url

from tests.support.installing import system_program
from tests.support.servers.cluster import free_ports
from tests.support.servers.short_lived import serve, user_for

PORTS = range(15_000, 16_000)
CONFIGURATION = """[databases]
* = host={host} port={server_port} user=postgres
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = 4
"""


@contextmanager
def run_pgbouncer(url: str) -> Iterator[str]:
    """Pool a database of a server.  Gives the URL of the same database through the pool."""
    folder = Path(tempfile.mkdtemp(prefix="reliamq-pgb-"))
    (port,) = free_ports(1, PORTS)
    server = make_url(url)
    host = server.host or server.query["host"]
    pooled = server.set(host="127.0.0.1", port=port, query={}).render_as_string()

    def answers() -> bool:
        try:
            with psycopg.connect(pooled):
                return True
        except psycopg.OperationalError:
            return False

    try:
        user = user_for(folder)
        (folder / "ini").write_text(CONFIGURATION.format(host=host, server_port=server.port or 5432, port=port))
        command = [system_program("pgbouncer", "pgbouncer"), folder / "ini"]
        with serve("PgBouncer", command, folder, user, answers, signal.SIGINT):
            yield pooled
    finally:
        shutil.rmtree(folder)
