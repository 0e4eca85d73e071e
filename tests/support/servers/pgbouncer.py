"""PgBouncer in transaction mode, in which each transaction of a client may run on a different server connection."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager

import psycopg
from sqlalchemy import make_url

from tests.support.installing import system_program
from tests.support.run import server_folder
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
    """Run PgBouncer in front of a database, and yield the URL that connects through it."""
    (port,) = free_ports(1, PORTS)
    server = make_url(url)
    host = server.host or server.query["host"]
    pooled = server.set(host="127.0.0.1", port=port, query={}).render_as_string()

    def is_ready() -> bool:
        try:
            with psycopg.connect(pooled):
                return True
        except psycopg.OperationalError:
            return False

    with server_folder("pgbouncer") as folder:
        user = user_for(folder)
        (folder / "ini").write_text(CONFIGURATION.format(host=host, server_port=server.port or 5432, port=port))
        command = [system_program("pgbouncer", "pgbouncer"), folder / "ini"]
        with serve("PgBouncer", command, folder, user, is_ready, signal.SIGINT):
            yield pooled
