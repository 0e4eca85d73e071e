"""MySQL and MariaDB servers, which listen on a Unix socket and offer TLS on a loopback port."""

from __future__ import annotations

import itertools
import os
import signal
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import pymysql
import trustme
from pymysql.constants import ER
from sqlalchemy import make_url

from tests.support.installing import program, system_program
from tests.support.run import server_folder
from tests.support.servers.cluster import certificate_with_key, free_ports
from tests.support.servers.data_directory import create_data_directory
from tests.support.servers.short_lived import ShortLived, as_user, serve, user_for

PORTS = range(14_000, 15_000)
SERVER_VARIABLE = "TESTS_MYSQL_SERVER"
"""The environment variable that selects the default server: `mysql` or `mariadb`."""
DAYLIGHT_SAVING_ZONE = "CET-1CEST,M3.5.0,M10.5.0/3"
"""A POSIX time zone in which one hour repeats each year."""
NOT_JOINED = 1047
"""The error of a Galera node that accepts connections, but has not joined its cluster yet."""

MYSQL_OPTIONS = ("--mysqlx=OFF", "--innodb-redo-log-capacity=32M", "--innodb-log-writer-threads=OFF", "--sync-binlog=0")
MARIADB_OPTIONS = ("--innodb-log-file-size=32M",)


class MysqlServer:
    """A running server.

    Attributes:
        port: Its port on 127.0.0.1.
        is_mariadb: Whether it is MariaDB instead of MySQL.
        process: Kills, stops and restarts it.
    """

    process: ShortLived

    def __init__(self, folder: Path, port: int, *, is_mariadb: bool) -> None:
        self.port = port
        self.is_mariadb = is_mariadb
        self._socket = folder / "socket"
        self._authority = folder / "authority.pem"
        self._numbers = itertools.count(1)

    def url(self, database: str) -> str:
        """Return the URL of a database, over the Unix socket."""
        return f"mysql://root@localhost/{database}?unix_socket={self._socket}"

    def encrypted(self, url: str) -> str:
        """Return the URL of the same database, over TLS."""
        return f"mysql://root@127.0.0.1:{self.port}/{make_url(url).database}?ssl_ca={self._authority}"

    @contextmanager
    def fresh_database(self) -> Iterator[str]:
        """Yield the URL of an empty database, and drop it afterwards."""
        name = f"test_{next(self._numbers)}"
        self.execute(f"CREATE DATABASE {name}")
        try:
            yield self.url(name)
        finally:
            self.execute(f"DROP DATABASE {name}")

    def is_ready(self) -> bool:
        """Return whether a client can connect and read."""
        with closing(socket.socket(socket.AF_UNIX)) as probe:  # PyMySQL leaks its socket if the connection is refused
            if probe.connect_ex(str(self._socket)):
                return False
        try:
            self.execute("SELECT 1 FROM mysql.db")
        except pymysql.OperationalError as error:
            if error.args[0] != NOT_JOINED:
                raise
            return False
        return True

    def execute(self, statement: str, *parameters: object) -> Sequence[tuple]:
        """Execute a statement as root, and return its rows."""
        with closing(pymysql.connect(unix_socket=str(self._socket), user="root", ssl_disabled=True)) as connection:
            cursor = connection.cursor()
            cursor.execute(statement, parameters or None)
            return cursor.fetchall()

    def disconnect(self, user: str) -> None:
        """Close every connection of a user."""
        for (connection_id,) in self.execute("SELECT id FROM information_schema.processlist WHERE user = %s", user):
            try:
                self.execute(f"KILL {connection_id}")
            except pymysql.OperationalError as error:
                if error.args[0] != ER.NO_SUCH_THREAD:
                    raise


def is_mariadb() -> bool:
    """Return whether this run uses MariaDB in place of MySQL."""
    return os.environ.get(SERVER_VARIABLE) == "mariadb"


@contextmanager
def run_mysql(*options: str, mariadb: bool = False) -> Iterator[MysqlServer]:
    """Run a server until the block ends, and then delete its files.

    Args:
        options: Additional command-line options.
        mariadb: Whether to start MariaDB even in a run that uses MySQL.
    """
    mariadb = mariadb or is_mariadb()
    with server_folder("mysql") as folder:
        user = user_for(folder)
        data = folder / "data"
        if mariadb:
            create_data_directory(data, "mariadb", _initialize_mariadb)
            base_command = [system_program("mariadbd", "mariadb-server"), "--no-defaults", *MARIADB_OPTIONS]
        else:
            create_data_directory(data, "mysql", _initialize_mysql)
            base_command = [program("mysqld", "mysql"), "--no-defaults", *MYSQL_OPTIONS]

        authority = trustme.CA()
        authority.cert_pem.write_to_path(folder / "authority.pem")
        (folder / "server.pem").write_bytes(certificate_with_key(authority))

        server = MysqlServer(folder, free_ports(1, PORTS)[0], is_mariadb=mariadb)
        command = [
            *("/usr/bin/env", f"TZ={DAYLIGHT_SAVING_ZONE}", *base_command),
            *(f"--datadir={data}", f"--socket={folder / 'socket'}", f"--tmpdir={folder}"),
            *(f"--pid-file={folder / 'pid'}", "--character-set-server=utf8mb4"),
            *("--bind-address=127.0.0.1", f"--port={server.port}"),
            *(f"--ssl-cert={folder / 'server.pem'}", f"--ssl-key={folder / 'server.pem'}"),
            # Tests kill processes but never the machine, so the server need not wait for the disk.
            *("--innodb-flush-log-at-trx-commit=2", "--innodb-flush-method=nosync", "--max-connections=200"),
            *options,
        ]
        with serve(
            "MariaDB" if mariadb else "MySQL", command, folder, user, server.is_ready, signal.SIGTERM
        ) as process:
            server.process = process
            yield server


@contextmanager
def run_galera() -> Iterator[str]:
    """Run a Galera cluster of two MariaDB nodes, and yield the URL of a database on the second."""
    ports = free_ports(6, PORTS)
    with (
        run_mysql(*_galera_options(ports[:3], peer=""), mariadb=True),
        run_mysql(*_galera_options(ports[3:], peer=f"127.0.0.1:{ports[0]}"), mariadb=True) as server,
        server.fresh_database() as url,
    ):
        yield url


def _initialize_mysql(data: Path) -> None:
    _initialize(
        data,
        program("mysqld", "mysql"),
        "--initialize-insecure",
        "--innodb-flush-method=nosync",
        "--innodb-redo-log-capacity=32M",
    )
    (data / "auto.cnf").unlink()  # each copy generates its own server UUID


def _initialize_mariadb(data: Path) -> None:
    installer = system_program("mariadb-install-db", "mariadb-server")
    _initialize(data, installer, "--auth-root-authentication-method=normal", "--skip-test-db", *MARIADB_OPTIONS)


def _initialize(data: Path, installer: str, *options: str) -> None:
    command = [installer, "--no-defaults", f"--datadir={data}", f"--tmpdir={data.parent}", *options]
    subprocess.run(command, check=True, cwd=data.parent, stdout=subprocess.DEVNULL, **as_user(user_for(data.parent)))


def _galera_options(ports: Sequence[int], peer: str) -> list[str]:
    """Return the options of a node that joins `peer`, or that bootstraps the cluster if `peer` is empty."""
    group, incremental, snapshot = ports
    provider = f"base_port={group};gmcast.listen_addr=tcp://127.0.0.1:{group};ist.recv_addr=127.0.0.1:{incremental}"
    return [
        *("--wsrep-on=ON", "--binlog-format=ROW", "--innodb-autoinc-lock-mode=2", "--wsrep-sst-method=rsync"),
        *("--wsrep-provider=/usr/lib/galera/libgalera_smm.so", f"--wsrep-provider-options={provider};gcache.size=32M"),
        f"--wsrep-cluster-address=gcomm://{peer}",
        *(f"--wsrep-node-address=127.0.0.1:{group}", f"--wsrep-sst-receive-address=127.0.0.1:{snapshot}"),
    ]
