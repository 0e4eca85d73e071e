"""A real MariaDB server for the tests, from the system's package.

It listens on a unix socket in a folder of its own, and encrypted on a port.  Databases and their contents are left to
the caller.
"""

from __future__ import annotations

import itertools
import signal
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import pymysql
import trustme
from sqlalchemy import make_url

from tests.support.installing import system_program
from tests.support.run import server_folder
from tests.support.servers.cluster import certificate_with_key, free_ports
from tests.support.servers.short_lived import ShortLived, as_user, serve, user_for

PORTS = range(14_000, 15_000)
SUMMER_TIME = "CET-1CEST,M3.5.0,M10.5.0/3"
"""A time zone in which an hour comes twice each year (POSIX, environment variable TZ)."""
NOT_JOINED = 1047
"""The error of a Galera node that takes connections, and has not joined its group yet: it reads no table."""


class MysqlServer:
    """A running server.  folder: where its socket is.  port: of 127.0.0.1.  process: for whoever breaks it."""

    process: ShortLived

    def __init__(self, folder: Path, port: int) -> None:
        self._socket, self._port, self._authority = folder / "socket", port, folder / "authority.pem"
        self._numbers = itertools.count(1)

    def url(self, database: str) -> str:
        """The URL of one of its databases."""
        return f"mysql://root@localhost/{database}?unix_socket={self._socket}"

    def encrypted(self, url: str) -> str:
        """The URL of the same database by TLS."""
        return f"mysql://root@127.0.0.1:{self._port}/{make_url(url).database}?ssl_ca={self._authority}"

    @contextmanager
    def fresh_database(self) -> Iterator[str]:
        """The URL of an empty database, gone at the end."""
        name = f"test_{next(self._numbers)}"
        self.execute(f"CREATE DATABASE {name}")
        try:
            yield self.url(name)
        finally:
            self.execute(f"DROP DATABASE {name}")

    def answers(self) -> bool:
        """Whether somebody can connect."""
        with closing(socket.socket(socket.AF_UNIX)) as probe:  # PyMySQL leaves its own open where nobody listens
            if probe.connect_ex(str(self._socket)):
                return False
        try:
            self.execute("SELECT 1 FROM mysql.db")
        except pymysql.OperationalError as error:
            if error.args[0] != NOT_JOINED:
                raise
            return False
        return True

    def execute(self, statement: str) -> None:
        """As root."""
        with closing(pymysql.connect(unix_socket=str(self._socket), user="root")) as connection:
            connection.cursor().execute(statement)


@contextmanager
def run_mysql(*options: str) -> Iterator[MysqlServer]:
    """Start a server, stop it at the end, leave no file.  options: of the server, besides."""
    with server_folder("mysql") as folder:
        server_program = system_program("mariadbd", "mariadb-server")
        user, data = user_for(folder), folder / "data"
        initialise = [system_program("mariadb-install-db", "mariadb-server"), "--no-defaults", f"--datadir={data}"]
        subprocess.run(
            [*initialise, "--auth-root-authentication-method=normal", "--skip-test-db"],
            check=True,
            **as_user(user),
            cwd=folder,
            stdout=subprocess.DEVNULL,
        )
        (port,) = free_ports(1, PORTS)
        authority = trustme.CA()
        authority.cert_pem.write_to_path(folder / "authority.pem")
        (folder / "server.pem").write_bytes(certificate_with_key(authority))
        server = MysqlServer(folder, port)
        command = [
            *("/usr/bin/env", f"TZ={SUMMER_TIME}", server_program, "--no-defaults"),
            *(f"--datadir={data}", f"--socket={folder / 'socket'}"),
            *(f"--pid-file={folder / 'pid'}", "--character-set-server=utf8mb4"),
            *("--bind-address=127.0.0.1", f"--port={port}"),
            *(f"--ssl-cert={folder / 'server.pem'}", f"--ssl-key={folder / 'server.pem'}"),
            # Processes are killed in the tests, never the machine: the server need not wait for the disk.
            *("--innodb-flush-log-at-trx-commit=2", "--max-connections=200"),
            *options,
        ]
        with serve("MariaDB", command, folder, user, server.answers, signal.SIGTERM) as process:
            server.process = process
            yield server


@contextmanager
def run_galera() -> Iterator[str]:
    """Two nodes that replicate to each other, until the block ends.  Gives the URL of a database on the second."""
    ports = free_ports(6, PORTS)
    first, second = ports[:3], ports[3:]
    with run_mysql(*_node(first, [])), run_mysql(*_node(second, first)) as server, server.fresh_database() as url:
        yield url


def _node(ports: Sequence[int], other: Sequence[int]) -> list[str]:
    """Options of a node.  ports: for the group, for what it missed, for a whole copy.  other: of a node to join."""
    group, missed, copy = ports
    provider = f"base_port={group};gmcast.listen_addr=tcp://127.0.0.1:{group};ist.recv_addr=127.0.0.1:{missed}"
    return [
        *("--wsrep-on=ON", "--binlog-format=ROW", "--innodb-autoinc-lock-mode=2", "--wsrep-sst-method=rsync"),
        *("--wsrep-provider=/usr/lib/galera/libgalera_smm.so", f"--wsrep-provider-options={provider};gcache.size=32M"),
        f"--wsrep-cluster-address=gcomm://{f'127.0.0.1:{other[0]}' if other else ''}",
        *(f"--wsrep-node-address=127.0.0.1:{group}", f"--wsrep-sst-receive-address=127.0.0.1:{copy}"),
    ]
