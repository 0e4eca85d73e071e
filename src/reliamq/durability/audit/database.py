"""Audits the application's database, because the outbox and the inbox are only as durable as its commits."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from sqlalchemy import BindParameter, TextClause, bindparam, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.database.sqlite.configuration import missing_file
from reliamq.parts.rules import Audit, Rule
from reliamq.settings import DEFAULT_TABLES, TableSettings, masked
from reliamq.spi import BrokerUnavailable, Durability, Finding, Severity

__all__ = ["audit_database"]

Rules = Mapping[str, Sequence[Rule]]
"""The rules for each value, by the SQL query that reads the value."""
_rule = partial(Rule, needed_for=Durability.DEVELOPMENT)
"""Create a rule that applies at every durability level, because a committed transaction must never be lost."""
NONE = "none"
# These include the tables of features, because `reliamq audit --database` runs without an application
TABLES = (
    "history_event",
    "history_group",
    "history_progress",
    "outbox",
    "outbox_key_lock",
    "outbox_lease",
    "outbox_replay",
    "outbox_sent",
    "outbox_later",
    "outbox_schedule",
    "processed",
    "lease",
    "lock",
    "saga",
    "saga_step",
)
"""reliamq's table names without their prefix. Queries receive them as `:tables`, and their schema as `:schema`."""

SQLITE: Rules = {
    "PRAGMA synchronous": [
        _rule(
            "synchronous",
            ("2", "3"),
            "A committed transaction may not be on disk when the power fails.",
            "Open the file with PRAGMA synchronous = FULL.",
        )
    ],
    "PRAGMA journal_mode": [
        _rule(
            "journal_mode",
            ("wal", "delete", "truncate", "persist"),
            "Without an on-disk journal, a crash during a transaction corrupts the file.",
            "PRAGMA journal_mode = WAL.",
            problem="journal_mode is {found}, but should be wal",
        )
    ],
}


def _hosted(setting: str, found: str, why: str) -> Rule:
    """Return the rule for a value that is normally unsafe, but that a hosting provider declares safe on its servers.

    The rule reports the value as `Severity.UNSEEN`, because reliamq cannot verify the provider's claim.

    Args:
        setting: The name of the setting.
        found: The value and the provider, such as `off at Neon`.
        why: The provider's claim.
    """
    fix = "No change is needed; ask the provider if you need confirmation."
    required = f"on, or {found}"
    problem = f"{setting} is {found}"
    return _rule(setting, lambda value: value != found, why, fix, Severity.UNSEEN, required=required, problem=problem)


def _with_provider(setting: str) -> str:
    return f"""
        SELECT current_setting('{setting}') || CASE
            WHEN current_setting('{setting}') <> 'off' THEN ''
            WHEN coalesce(current_setting('neon.tenant_id', true), '') <> '' THEN ' at Neon'
            WHEN to_regprocedure('aurora_version()') IS NOT NULL THEN ' at Aurora'
            ELSE ''
        END
    """


NEON = (
    "Neon stores commits outside the server, and states that COMMIT waits for a majority of its safekeepers. "
    "reliamq cannot verify this."
)
AURORA = "Aurora states that it replicates commits synchronously to its own storage. reliamq cannot verify this."
SYNCHRONOUS_COMMIT = (
    "Set synchronous_commit = on, also for this role and database (ALTER ROLE … SET, ALTER DATABASE …)."
)
ROLES_WITH_ASYNCHRONOUS_COMMIT = """
    SELECT coalesce(string_agg(DISTINCT rolname::text, ', '), 'none')
    FROM pg_db_role_setting
    JOIN pg_roles ON pg_roles.oid = setrole
    LEFT JOIN pg_database ON pg_database.oid = setdatabase
    WHERE 'synchronous_commit=off' = ANY (setconfig)
        AND coalesce(datname, current_database()) = current_database()
        AND rolname <> current_user
"""
SYNCHRONOUS_STANDBYS = """
    SELECT CASE
        WHEN current_setting('synchronous_standby_names') = '' THEN 'none'
        WHEN current_setting('synchronous_commit') = 'local' THEN 'not waited for'
        ELSE 'waited for'
    END
"""
UNLOGGED_TABLES = """
    SELECT coalesce(string_agg(relname, ', '), 'none')
    FROM pg_class
    WHERE relpersistence = 'u'
        AND relkind = 'r'
        AND relname IN :tables
        AND relnamespace IN (SELECT oid FROM pg_namespace WHERE nspname = coalesce(CAST(:schema AS name), nspname))
"""
POSTGRESQL: Rules = {
    _with_provider("fsync"): [
        _hosted("fsync", "off at Neon", NEON),
        _hosted("fsync", "off at Aurora", AURORA),
        _rule(
            "fsync",
            "on",
            "Commits are not flushed to disk: a machine crash loses or corrupts them.",
            "Set fsync = on.",
        ),
    ],
    "SHOW synchronous_commit": [
        _rule(
            "synchronous_commit",
            ("on", "remote_write", "remote_apply", "local"),
            "COMMIT returns before the transaction is on disk; a crash loses it, with its messages.",
            SYNCHRONOUS_COMMIT,
            problem="synchronous_commit is {found}, but should be on",
        )
    ],
    ROLES_WITH_ASYNCHRONOUS_COMMIT: [
        _rule(
            "synchronous_commit of other roles",
            NONE,
            "For these roles, COMMIT returns before the transaction is on disk; a crash loses it, with its messages.",
            "ALTER ROLE … RESET synchronous_commit (and … IN DATABASE …), where the role adds or handles messages.",
            Severity.RISKS,
            problem="synchronous_commit is off for other roles ({found})",
        )
    ],
    SYNCHRONOUS_STANDBYS: [
        _rule(
            "synchronous standbys",
            (NONE, "waited for"),
            "synchronous_commit = local does not wait for the configured standbys: a failover loses transactions.",
            SYNCHRONOUS_COMMIT,
            Severity.RISKS,
            problem="commits do not wait for the synchronous standbys",
        )
    ],
    UNLOGGED_TABLES: [
        _rule(
            "unlogged tables",
            NONE,
            "PostgreSQL empties an unlogged table after a crash: messages in the outbox and processed ids are lost.",
            "ALTER TABLE … SET LOGGED.",
            problem="it has unlogged tables ({found})",
        )
    ],
    _with_provider("full_page_writes"): [
        _hosted("full_page_writes", "off at Neon", NEON),
        _hosted("full_page_writes", "off at Aurora", AURORA),
        _rule(
            "full_page_writes",
            "on",
            "A page that is partially written during a crash cannot be repaired.",
            "Set full_page_writes = on, unless the file system writes pages atomically.",
        ),
    ],
    "SELECT pg_is_in_recovery()::text": [
        _rule(
            "in recovery",
            "false",
            "The server is a standby: it is read-only, so no transaction can add or handle a message.",
            "Point the database URL at the primary.",
            problem="it is in recovery",
        )
    ],
}

_OUR_TABLES = "table_schema = coalesce(:schema, database()) AND table_name IN :tables"
# MySQL and MariaDB name these variables differently. A timeout of a day or more counts as no timeout.
# Here and below, MariaDB executes the /*M! comment, and MySQL executes the /*!80000 comment.
SEMI_SYNCHRONOUS = """
    SELECT CASE
        WHEN coalesce(max(variable_name LIKE '%enabled' AND variable_value = 'ON'), 0) = 0 THEN 'off'
        WHEN max(CASE
            WHEN variable_name LIKE '%timeout' THEN CAST(variable_value AS UNSIGNED) < 86400000
            ELSE variable_name LIKE '%wait_no%' AND variable_value = 'OFF'
        END) THEN 'falls back to asynchronous'
        ELSE 'waits'
    END
    FROM /*M! information_schema. */ /*!80000 performance_schema. */ global_variables
    WHERE variable_name LIKE 'rpl_semi_sync_master%' OR variable_name LIKE 'rpl_semi_sync_source%'
"""
DOUBLEWRITE = """
    SELECT CASE
        WHEN @@innodb_doublewrite IN ('0', 'OFF') AND @@datadir LIKE '/rdsdbdata/%' THEN 'off at Amazon RDS'
        ELSE @@innodb_doublewrite
    END
"""
GALERA_NODES = """
    SELECT coalesce(max(concat(variable_value, ' nodes')), 'none')
    FROM /*M! information_schema. */ /*!80000 performance_schema. */ global_status
    WHERE variable_name = 'wsrep_cluster_size' AND variable_value > 1
"""
NON_TRANSACTIONAL_TABLES = f"""
    SELECT coalesce(group_concat(table_name), 'none')
    FROM information_schema.tables
    WHERE {_OUR_TABLES} AND engine <> 'InnoDB'
"""  # noqa: S608  # constants
CASE_INSENSITIVE_TABLES = f"""
    SELECT coalesce(group_concat(DISTINCT table_name), 'none')
    FROM information_schema.columns
    WHERE {_OUR_TABLES} AND collation_name NOT LIKE '%~_bin' ESCAPE '~'
"""  # noqa: S608  # constants
PERSIST = ", and in the server's configuration file. On Amazon RDS, change the parameter group instead."
MYSQL: Rules = {
    "SELECT @@innodb_flush_log_at_trx_commit": [
        _rule(
            "innodb_flush_log_at_trx_commit",
            ("1", "3"),  # 3 is MariaDB's: as 1, with one more flush
            "COMMIT returns before the transaction is on disk; a crash loses up to a second of data and messages.",
            "SET GLOBAL innodb_flush_log_at_trx_commit = 1" + PERSIST,
        )
    ],
    "SELECT CASE WHEN @@log_bin = 0 THEN 'no binary log' ELSE @@sync_binlog END": [
        _rule(
            "sync_binlog",
            ("no binary log", "1"),
            "After a crash, the server rolls back committed transactions that are missing from its binary log.",
            "SET GLOBAL sync_binlog = 1" + PERSIST,
            problem="sync_binlog is {found}, but should be 1",
        )
    ],
    DOUBLEWRITE: [
        _hosted(
            "innodb_doublewrite",
            "off at Amazon RDS",
            "RDS states that its storage writes pages atomically (Optimized Writes). reliamq cannot verify this.",
        ),
        _rule(
            "innodb_doublewrite",
            ("1", "ON", "DETECT_AND_RECOVER", "fast"),  # fast: MariaDB 11, as safe as ON
            "A page that is partially written during a crash cannot be repaired.",
            "Set innodb_doublewrite = ON, unless the file system writes pages atomically.",
            problem="innodb_doublewrite is {found}, but should be ON",
        ),
    ],
    GALERA_NODES: [
        _rule(
            "Galera cluster",
            NONE,
            "The nodes do not share locks: if transactions on two nodes add messages with the same key, the messages "
            "may not be published in commit order.",
            "Direct all writers to one node, and switch to another only on failover.",
            Severity.RISKS,
            problem="it is a Galera cluster of {found}",
        )
    ],
    SEMI_SYNCHRONOUS: [
        _rule(
            "semi-synchronous replication",
            ("off", "waits"),
            "If no replica responds within the timeout, commits silently succeed without replication: a failover then "
            "loses transactions, including the effects of acknowledged messages.",
            "Set rpl_semi_sync_source_timeout (MariaDB: rpl_semi_sync_master_timeout) to 4294967295, and keep "
            "rpl_semi_sync_source_wait_no_replica (rpl_semi_sync_master_wait_no_slave) on.",
            Severity.RISKS,
            problem="semi-synchronous replication can fall back to asynchronous",
        )
    ],
    "SELECT @@read_only": [
        _rule(
            "read_only",
            ("0", "OFF"),
            "The server is a replica or set to read-only, so no transaction can add or handle a message.",
            "Point the database URL at the primary.",
        )
    ],
    "SELECT @@innodb_read_only": [
        _rule(
            "innodb_read_only",
            ("0", "OFF"),
            "The server is read-only, as an Aurora reader is, so no transaction can add or handle a message.",
            "Point the database URL at the primary. On Aurora, use the cluster endpoint.",
        )
    ],
    NON_TRANSACTIONAL_TABLES: [
        _rule(
            "tables without transactions",
            NONE,
            "Writes to these tables survive a rollback of the transaction, and can be lost in a crash.",
            "ALTER TABLE … ENGINE = InnoDB.",
            problem="it has tables without transactions ({found})",
        )
    ],
    CASE_INSENSITIVE_TABLES: [
        _rule(
            "tables that compare loosely",
            NONE,
            "Ids that differ only in case compare as equal, so a new message is dropped as a duplicate.",
            "ALTER TABLE … CONVERT TO CHARACTER SET utf8mb4 COLLATE utf8mb4_bin.",
            problem="it has tables without a binary collation ({found})",
        )
    ],
}

RULES = {"sqlite": SQLITE, "postgresql": POSTGRESQL, "mysql": MYSQL, "mariadb": MYSQL}


async def audit_database(
    engine: AsyncEngine, *, tables: TableSettings = DEFAULT_TABLES, rules: Rules | None = None
) -> Sequence[Finding]:
    """Return a finding for each unsafe live setting of a database.

    Args:
        engine: The database to audit.
        tables: The prefix and schema of the tables to check.
        rules: The rules to apply instead of those for durability.

    Raises:
        BrokerUnavailable: The database cannot be opened.
    """
    subject = f"database {masked(engine.url.render_as_string())}"
    audit = Audit(Durability.REPLICATED)
    rules = rules or RULES.get(engine.dialect.name)
    if rules is None:
        fix = "Check its durability manually."
        audit.unseen(subject, "durability", f"reliamq does not know {engine.dialect.name}", fix)
    elif (missing := missing_file(engine)) is not None:  # a connection would create it
        audit.say(NO_FILE, subject, f"missing ({missing})")
    else:
        try:
            async with engine.connect() as connection:
                await _check(audit, connection, subject, rules, tables)
        except (SQLAlchemyError, OSError) as error:
            raise BrokerUnavailable(subject, str(error).splitlines()[0]) from error
    return audit.findings


NO_FILE = _rule(
    "file",
    "an existing file",
    "If the database existed before, the messages in its outbox are lost.",
    "Correct the URL or restore the file. In a new project, start the application once to create it.",
    problem="the file is {found}",
)


async def _check(
    audit: Audit, connection: AsyncConnection, subject: str, queries: Rules, tables: TableSettings
) -> None:
    for query, rules in queries.items():
        setting = rules[0].setting
        try:
            found = await connection.scalar(_bind_tables(tables, query))
        except SQLAlchemyError as error:
            cause = str(error).splitlines()[0]
            fix = "Grant the user permission to read it, or check it manually."
            problem = f"{setting} could not be checked ({cause})"
            audit.unseen(subject, setting, f"not readable ({cause})", fix, problem=problem)
            await connection.rollback()  # PostgreSQL rejects further statements in a failed transaction
            continue
        audit.check(rules, {subject: {setting: str(found)}}, of=subject)


def _bind_tables(tables: TableSettings, query: str) -> TextClause:
    """Return the query with `:tables` and `:schema` bound, if it has these parameters."""
    if ":tables" not in query:
        return text(query)
    names: BindParameter[list[str]] = bindparam("tables", [tables.prefix + name for name in TABLES], expanding=True)
    return text(query).bindparams(names, schema=tables.schema)
