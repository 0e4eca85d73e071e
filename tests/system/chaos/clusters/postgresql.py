"""PostgreSQL with a synchronous standby: as the application's database, as the broker, or as both."""

import signal
from contextlib import contextmanager

import psycopg

from tests.support.servers.postgresql import postgresql_18
from tests.system.chaos.clusters.base import STOP_SECONDS, Cluster
from tests.system.chaos.infrastructure.commands import wait_for

NOBODY = 65534
SETTINGS = """
    listen_addresses = '*'
    unix_socket_directories = ''
    max_connections = 200
    shared_buffers = 32MB
    synchronous_standby_names = '*'
    wal_keep_size = 64MB
    wal_sender_timeout = 10s
    wal_receiver_timeout = 10s
    wal_retrieve_retry_interval = 1s
    log_line_prefix = '%m [%p] %h '
"""


class Postgresql(Cluster):
    """The application's database. Clients use a virtual address, which moves to the new primary in a failover."""

    title = "PostgreSQL"
    description = "PostgreSQL 18, a primary and a synchronous standby behind a virtual address."
    elects_leader = False

    def __init__(self, network, name="db"):
        super().__init__(network, [network.add_host(f"{name}-{number}", disk_megabytes=512) for number in (1, 2)])
        self.primary, self.standby = self.hosts
        self._name = name
        self._virtual_address = network.add_name(name)

    @property
    def url(self):
        return f"postgresql://postgres@{self._name}/postgres"

    def connect(self, host=None):
        """Connect as an operator, whose commits do not wait for the standby."""
        return psycopg.connect(
            host=(host or self.primary).address,
            user="postgres",
            autocommit=True,
            connect_timeout=5,
            options="-c synchronous_commit=local",
        )

    def launch(self, host):
        data = host.disk.path / "data"
        if host is self.primary:
            self.network.route(self._virtual_address, host)

        if not data.exists() and host is self.primary:
            self._initialize(data)
        elif not data.exists():
            self._clone_primary(data)
        return host.start(postgresql_18() / "postgres", "-D", data, user=NOBODY)

    def is_healthy(self):
        return bool(self._query("SELECT 1 FROM pg_stat_replication WHERE state = 'streaming'"))

    def leader(self):
        return self.primary

    def stop_server(self, host):
        self.processes[host].send_signal(signal.SIGINT)  # a fast shutdown; SIGTERM waits for all clients
        self.processes[host].wait(STOP_SECONDS)

    def restart_after_crash(self):
        """Kill the primary and start it again. Commits that were waiting for the standby become visible."""
        self.primary.kill()
        self._start_primary()

    @contextmanager
    def asynchronous(self):
        """Commit without waiting for the standby."""
        self._reconfigure("ALTER SYSTEM SET synchronous_standby_names = ''")
        yield
        self._reconfigure("ALTER SYSTEM RESET synchronous_standby_names")

    @contextmanager
    def failed_over(self, leader):
        """Cut the primary's power. At the end, promote the standby and rebuild the old primary as its standby."""
        leader.power_off()
        yield

        self.primary, self.standby = self.standby, self.primary
        with self.connect() as connection:
            connection.execute("SELECT pg_promote()")
        self.network.route(self._virtual_address, self.primary)

        leader.power_on()
        leader.disk.wipe()
        self.start()

    def _initialize(self, data):
        options = ["--username=postgres", "--auth=trust", "--encoding=UTF8", "--locale=C"]
        # Small segments, so that a full disk stops the server within seconds.
        self.primary.run(postgresql_18() / "initdb", "-D", data, *options, "--wal-segsize=1", user=NOBODY)

        with (data / "postgresql.conf").open("a") as file:
            file.write(SETTINGS)
        with (data / "pg_hba.conf").open("a") as file:
            file.write("host all all 192.0.2.0/24 trust\nhost replication all 192.0.2.0/24 trust\n")
        self.primary.run("sync", "--file-system", data)

    def _clone_primary(self, data):
        self._start_primary()
        source = f"host={self.primary.address} user=postgres connect_timeout=3"
        self.standby.run(postgresql_18() / "pg_basebackup", "-D", data, "-d", source, "-R", "-c", "fast", user=NOBODY)

    def _start_primary(self):
        self.start_server(self.primary)
        wait_for(lambda: self._query("SELECT 1"), f"{self.primary} to accept connections")

    def _reconfigure(self, statement):
        with self.connect() as connection:
            connection.execute(statement)
            connection.execute("SELECT pg_reload_conf()")

    def _query(self, statement):
        """Return the rows, or None if the primary is not accepting connections."""
        try:
            with self.connect() as connection:
                return connection.execute(statement).fetchall()
        except psycopg.OperationalError:
            return None


class PostgresqlBroker(Postgresql):
    description = (
        'PostgreSQL 18, a primary and a synchronous standby of its own, with `durability = "replicated"`. '
        "The URL names both."
    )

    @classmethod
    def create(cls, network, database):
        return cls(network, "pg")

    @property
    def url(self):
        return f"postgresql://postgres@{self.hosts[0]},{self.hosts[1]}/postgres"


class SharedPostgresql(Postgresql):
    title = "PostgreSQL, shared"
    description = "The broker's tables are in the application's database."
    durability = "fsynced"
    not_applicable = dict.fromkeys(
        [
            "worker-broker",
            "worker-broker-inbound",
            "relay-broker",
            "leader-followers",
            "pause-broker",
            "broker-failover",
            "broker-restore",
            "broker-wipe",
            "broker-power-cut",
            "broker-disk-full",
            "broker-clock",
            "broker-rolling-restart",
        ],
        "The broker is the database, so the database's faults cover this.",
    )

    @classmethod
    def create(cls, network, database):
        return database
