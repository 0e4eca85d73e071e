"""The service's database, as an observer sees it without reliamq."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

import psycopg

from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, PostgresqlServer, run_postgresql
from tests.system.scale.checker import Effect

MAX_CONNECTIONS = 100
SLOW_SECONDS = 2
ROLE = "service"

# `effects` has no unique constraint, so a duplicate is stored and the check finds it.
TABLES = f"""
    CREATE TABLE events (number integer PRIMARY KEY);
    CREATE TABLE effects (number integer, worker text, position bigserial);
    CREATE TABLE slowness AS SELECT {SLOW_SECONDS} AS seconds
"""
EFFECTS = """
    SELECT number, worker, 1000 *
        extract(epoch FROM pg_xact_commit_timestamp(effects.xmin) - pg_xact_commit_timestamp(events.xmin))::float8
    FROM effects LEFT JOIN events USING (number) ORDER BY position OFFSET %s
"""
SESSIONS = f"SELECT application_name FROM pg_stat_activity WHERE datname = current_database() AND usename = '{ROLE}'"
REFUSAL = re.compile("remaining connection slots are reserved|too many clients")


@contextmanager
def database_server(**settings: str) -> Iterator[PostgresqlServer]:
    """Run a server with PostgreSQL's default connection limit, and an ordinary role."""
    (port,) = free_ports(1, PORTS)
    limit = str(MAX_CONNECTIONS)
    with run_postgresql(
        port=port, fsync="on", track_commit_timestamp="on", max_connections=limit, **settings
    ) as server:
        with psycopg.connect(server.url("postgres")) as connection:
            connection.execute(f"CREATE ROLE {ROLE} LOGIN")
        yield server


class Database:
    """One connection, which threads may share. It stays open, so it also works while the server refuses new ones.

    Attributes:
        url: The URL with the ordinary role.
        superuser_url: The URL with the observer's role.
        log: The server's log.
    """

    def __init__(self, server: PostgresqlServer, url: str, connection: psycopg.Connection) -> None:
        self.url = url.replace("//postgres@", f"//{ROLE}@")
        self.superuser_url = url
        self.log = server.data.with_name("log")
        self._connection = connection

    def query(self, statement: str) -> Any:
        """Return the first value of the first row."""
        return self._connection.execute(statement).fetchone()[0]

    def rows(self, statement: str) -> list[Any]:
        return self._connection.execute(statement).fetchall()

    def effects(self, skip: int = 0) -> list[Effect]:
        """Return the committed effects, in the order in which the handlers ran, without the first `skip`."""
        return [Effect(*row) for row in self._connection.execute(EFFECTS, [skip])]

    def latencies(self, numbers: Collection[int]) -> list[float]:
        """Return the milliseconds from the commit of each of these events to that of its effect."""
        return [effect.milliseconds for effect in self.effects() if effect.number in numbers]

    def pending(self, numbers: Collection[int]) -> list[int]:
        """Return those of the events that have no effect."""
        return sorted(set(numbers).difference(self.query("SELECT array(SELECT number FROM effects)")))

    def end_slowness(self) -> None:
        """Make the handlers of slow events return at once from now on."""
        self._connection.execute("UPDATE slowness SET seconds = 0")

    def sessions(self) -> Counter[str]:
        """Count the service's connections by process. A connection that names itself is counted by that name."""
        return Counter(name for (name,) in self._connection.execute(SESSIONS))

    def opened_connections(self) -> int:
        return self.query("SELECT sessions FROM pg_stat_database WHERE datname = current_database()")

    def refused_connections(self) -> int:
        return len(REFUSAL.findall(self.log.read_text(errors="replace")))


@contextmanager
def fresh_database(server: PostgresqlServer) -> Iterator[Database]:
    """Yield a database that the ordinary role owns, with the service's own tables."""
    with server.fresh_database() as url, psycopg.connect(url, autocommit=True) as connection:
        connection.execute(f"ALTER DATABASE {connection.info.dbname} OWNER TO {ROLE}")
        connection.execute(f"SET ROLE {ROLE}; {TABLES}; RESET ROLE")
        yield Database(server, url, connection)
