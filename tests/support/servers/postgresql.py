"""PostgreSQL servers, which listen on a Unix socket and optionally on a loopback port."""

from __future__ import annotations

import itertools
import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import psycopg

from tests.support.installing import program
from tests.support.run import server_folder
from tests.support.servers.data_directory import create_data_directory
from tests.support.servers.short_lived import ShortLived, as_user, serve, user_for
from tests.support.waiting import wait_until

PORTS = range(12_000, 13_000)
FAST_SHUTDOWN = signal.SIGINT


class PostgresqlServer:
    """A running server.

    Attributes:
        port: Its port on 127.0.0.1, or None if it only has a Unix socket.
        data: Its data directory.
        process: Kills, stops and restarts it.
    """

    process: ShortLived

    def __init__(self, folder: Path, port: int | None = None) -> None:
        self._folder = folder
        self.port = port
        self.data = folder / "data"
        self._numbers = itertools.count(1)

    @property
    def pid(self) -> int:
        """The process id of the postmaster."""
        return int((self.data / "postmaster.pid").read_text().split()[0])

    def url(self, database: str, port: int | None = None) -> str:
        """Return the URL of a database, optionally on another port, such as a proxy's."""
        port = port or self.port
        return (
            f"postgresql://postgres@127.0.0.1:{port}/{database}"
            if port
            else f"postgresql://postgres@/{database}?host={self._folder}"
        )

    @contextmanager
    def fresh_database(self) -> Iterator[str]:
        """Yield the URL of an empty database. Afterwards, close its connections and drop it."""
        name = f"test_{next(self._numbers)}"
        self._execute(f"CREATE DATABASE {name} STRATEGY FILE_COPY")  # faster than the default
        try:
            yield self.url(name)
        finally:
            self._execute(f"DROP DATABASE {name} WITH (FORCE)")

    def is_ready(self) -> bool:
        """Return whether a client can connect."""
        try:
            self._execute("SELECT 1")
        except psycopg.OperationalError:
            return False
        return True

    def _execute(self, statement: str) -> None:
        with psycopg.connect(self.url("postgres"), autocommit=True) as connection:
            connection.execute(statement)

    def wait_for_standbys(self) -> None:
        """Turn on synchronous replication, and wait until a standby is synchronous."""
        self._execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
        self._execute("SELECT pg_reload_conf()")
        wait_until(self._has_standby)

    def _has_standby(self) -> bool:
        with psycopg.connect(self.url("postgres")) as connection:
            query = "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"
            return connection.execute(query).fetchone() is not None

    def promote(self) -> None:
        """Promote this standby to primary."""
        self._execute("SELECT pg_promote()")


def postgresql_18() -> Path:
    """Return the folder with the programs of this version."""
    return Path(program("postgres", "postgresql")).resolve().parent


def postgresql_17() -> Path:
    """Return the folder with the programs of this version."""
    return Path(program("postgres", "postgresql-17")).resolve().parent


def postgresql_15() -> Path:
    """Return the folder with the programs of this version."""
    return Path(program("postgres", "postgresql-15")).resolve().parent


def _initialize(binaries: Path, data: Path) -> None:
    command = [
        binaries / "initdb",
        "-D",
        data,
        "-U",
        "postgres",
        "-A",
        "trust",
        "-E",
        "UTF8",
        "--locale=C",
        "--no-sync",
    ]
    subprocess.run(command, check=True, cwd=data.parent, stdout=subprocess.DEVNULL, **as_user(user_for(data.parent)))


@contextmanager
def run_postgresql(
    programs: Callable[[], Path] = postgresql_18,
    *,
    port: int | None = None,
    access: str = "",
    certificate: bytes = b"",
    **settings: str,
) -> Iterator[PostgresqlServer]:
    """Run a server until the block ends, and then delete its files.

    Args:
        programs: Selects the version.
        port: A port on 127.0.0.1. Without it, the server only has a Unix socket.
        access: The first line of `pg_hba.conf`. All other connections are trusted.
        certificate: A key and a certificate in PEM format, which turn on TLS.
        settings: Additional entries of `postgresql.conf`.
    """
    with server_folder("postgresql") as folder:
        user = user_for(folder)
        binaries = programs()
        data = folder / "data"
        create_data_directory(data, programs.__name__, partial(_initialize, binaries))

        # Tests kill processes but never the machine, so the server need not wait for the disk.
        configuration = {"unix_socket_directories": folder, "fsync": "off", "max_connections": "200", **settings}
        configuration |= {"listen_addresses": "127.0.0.1" if port else "", **({"port": port} if port else {})}
        if certificate:
            (folder / "server.pem").write_bytes(certificate)
            (folder / "server.pem").chmod(0o600)
            shutil.chown(folder / "server.pem", user or os.geteuid())
            configuration |= dict.fromkeys(("ssl_cert_file", "ssl_key_file"), folder / "server.pem") | {"ssl": "on"}
        with open(data / "postgresql.conf", "a") as file:
            file.writelines(f"{name} = '{value}'\n" for name, value in configuration.items())
        rules = data / "pg_hba.conf"
        rules.write_text(f"{access}\n{rules.read_text()}")

        server = PostgresqlServer(folder, port)
        command = [binaries / "postgres", "-D", data]
        with serve("PostgreSQL", command, folder, user, server.is_ready, FAST_SHUTDOWN) as process:
            server.process = process
            yield server


@contextmanager
def run_standby(primary: PostgresqlServer, *, port: int) -> Iterator[PostgresqlServer]:
    """Run a hot standby until the block ends. The primary must listen on a port."""
    with server_folder("postgresql") as folder:
        user = user_for(folder)
        binaries = postgresql_18()
        data = folder / "data"

        source = f"host=127.0.0.1 port={primary.port} user=postgres"
        copy = [binaries / "pg_basebackup", "-D", data, "-d", source, "-R", "-X", "stream", "--no-sync", "-c", "fast"]
        subprocess.run(copy, check=True, **as_user(user), cwd=folder)
        with open(data / "postgresql.conf", "a") as file:
            file.write(f"port = {port}\nunix_socket_directories = '{folder}'\nsynchronous_standby_names = ''\n")
        server = PostgresqlServer(folder, port)
        command = [binaries / "postgres", "-D", data]
        with serve("standby", command, folder, user, server.is_ready, FAST_SHUTDOWN) as process:
            server.process = process
            yield server
