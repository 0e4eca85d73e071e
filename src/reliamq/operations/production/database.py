"""Checks a database server's replication, encryption and capacity."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.durability.audit.database import NONE, SEMI_SYNCHRONOUS, Rules, audit_database
from reliamq.parts.rules import Rule
from reliamq.settings import Settings
from reliamq.spi import Finding, Severity

__all__ = ["audit_server", "server_rules"]

POOLS_PER_PROCESS = 2

REPLICATION = Rule(
    "synchronous replication",
    lambda found: found != "off",
    "A failover or a lost disk loses the latest commits with their messages, unless the storage is replicated.",
    "Add a synchronous standby (PostgreSQL: synchronous_standby_names, MySQL: semi-synchronous replication).",
    Severity.RISKS,
    required="on",
)
HOSTED_REPLICATION = replace(
    REPLICATION,
    safe=lambda found: found != "unknown",
    why="A hosting provider or a cluster may replicate commits in a way that reliamq cannot verify.",
    fix="Check that a failover keeps all commits. On Amazon RDS, that needs Multi-AZ.",
    severity=Severity.UNSEEN,
    problem="synchronous replication could not be checked",
)
UNENCRYPTED = Rule(
    "tls",
    ("on", "local"),
    "Anyone on the network between this machine and the database can read and change messages.",
    "Add sslmode=verify-full (PostgreSQL) or ssl=true (MySQL) to the URL.",
    Severity.NOTE,
    required="on",
    problem="the connection does not use TLS",
)
AUTOVACUUM = Rule(
    "list of large tables with the default autovacuum",
    NONE,
    "Dead rows accumulate in these tables, and slow down relays and handlers.",
    "For each table: ALTER TABLE … SET (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000)",
    Severity.NOTE,
    required="empty",
    problem="it has large tables with the default autovacuum settings ({found})",
)

POSTGRESQL_REPLICATION = """
    SELECT CASE
        WHEN current_setting('synchronous_standby_names') <> '' THEN 'on'
        WHEN EXISTS (SELECT FROM pg_roles WHERE rolname IN ('rdsadmin', 'neon_superuser')) THEN 'unknown'
        ELSE 'off'
    END
"""
POSTGRESQL_TLS = """
    SELECT CASE
        WHEN ssl OR encrypted THEN 'on'
        WHEN coalesce(inet_client_addr() <<= '127.0.0.0/8' OR inet_client_addr() = '::1', true) THEN 'local'
        ELSE 'off'
    END
    FROM pg_stat_ssl JOIN pg_stat_gssapi USING (pid)
    WHERE pid = pg_backend_pid()
"""
POSTGRESQL_FREE_CONNECTIONS = """
    SELECT current_setting('max_connections')::int
        - current_setting('superuser_reserved_connections')::int
        - sum(numbackends)
    FROM pg_stat_database
"""
POSTGRESQL_UNTUNED_TABLES = """
    SELECT coalesce(string_agg(DISTINCT relname::text, ', '), 'none')
    FROM pg_class
    WHERE relkind = 'r'
        AND reltuples >= 1000000
        AND relname IN :tables
        AND relnamespace IN (SELECT oid FROM pg_namespace WHERE nspname = coalesce(CAST(:schema AS name), nspname))
        AND strpos(coalesce(reloptions::text, ''), 'autovacuum_vacuum_scale_factor') = 0
        AND current_setting('autovacuum_vacuum_scale_factor')::float >= 0.1
"""

# MariaDB executes the /*M! comment, and MySQL executes the /*!80000 comment
_SCHEMA = "/*M! information_schema. */ /*!80000 performance_schema. */"
MYSQL_REPLICATION = f"""
    SELECT CASE
        WHEN ({SEMI_SYNCHRONOUS}) <> 'off' THEN 'on'
        WHEN count(*) > 0 OR @@datadir LIKE '/rdsdbdata/%' THEN 'unknown'
        ELSE 'off'
    END
    FROM {_SCHEMA} global_variables
    WHERE variable_name IN ('wsrep_on', 'group_replication_group_name') AND variable_value NOT IN ('OFF', '')
"""  # noqa: S608  # constants
MYSQL_TLS = f"""
    SELECT CASE
        WHEN max(variable_value) <> '' THEN 'on'
        WHEN substring_index(user(), '@', -1) IN ('localhost', '127.0.0.1', '::1') THEN 'local'
        ELSE 'off'
    END
    FROM {_SCHEMA} session_status
    WHERE variable_name = 'Ssl_cipher'
"""  # noqa: S608  # constants
MYSQL_FREE_CONNECTIONS = f"""
    SELECT CAST(@@max_connections - variable_value AS SIGNED)
    FROM {_SCHEMA} global_status
    WHERE variable_name = 'Threads_connected'
"""  # noqa: S608  # constants


def server_rules(pool_size: int) -> Mapping[str, Rules]:
    """Return the rules for each SQL dialect that has a server."""
    connections = Rule(
        "number of free connections",
        POOLS_PER_PROCESS * pool_size,
        "The server has no room for the two pools of one more process, as a deploy or a backlog needs.",
        "Raise max_connections, lower database_pool_size, or use a connection pooler.",
        Severity.NOTE,
        problem="the number of free connections is {found}, but should be {required}",
    )
    postgresql = {
        POSTGRESQL_REPLICATION: [HOSTED_REPLICATION, REPLICATION],
        POSTGRESQL_TLS: [UNENCRYPTED],
        POSTGRESQL_FREE_CONNECTIONS: [connections],
        POSTGRESQL_UNTUNED_TABLES: [AUTOVACUUM],
    }
    mysql = {
        MYSQL_REPLICATION: [HOSTED_REPLICATION, REPLICATION],
        MYSQL_TLS: [UNENCRYPTED],
        MYSQL_FREE_CONNECTIONS: [connections],
    }
    return {"postgresql": postgresql, "mysql": mysql, "mariadb": mysql}


async def audit_server(engine: AsyncEngine, settings: Settings) -> Sequence[Finding]:
    """Check the server of one database. Behind a pooler, this sees the pooler's connection to the server."""
    rules = server_rules(settings.database_pool_size).get(engine.dialect.name)
    return () if rules is None else await audit_database(engine, tables=settings.tables, rules=rules)
