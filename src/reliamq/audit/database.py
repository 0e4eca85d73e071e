"""Audits the user's own database, because the outbox and the processed ids are only as safe as its commits."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from sqlalchemy import BindParameter, TextClause, bindparam, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from reliamq.parts.rules import Audit, Rule
from reliamq.settings import DEFAULT_TABLES, TableSettings, masked
from reliamq.spi import BrokerUnavailable, Durability, Finding, Severity

__all__ = ["audit_database"]

Rules = Mapping[str, Sequence[Rule]]
"""The rules for each value, by the SQL query that reads the value."""
_rule = partial(Rule, needed_for=Durability.DEVELOPMENT)
"""Make a rule that holds whatever the topics ask of the broker, because an order must never be lost."""
NONE = "none"
TABLES = (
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
)
"""The tables of reliamq without their prefix.  Queries have their names as `:tables`, their schema as `:schema`."""

SQLITE: Rules = {
    "PRAGMA synchronous": [
        _rule(
            "synchronous",
            ("2", "3"),
            "A committed order may not be on the disk when the power fails.",
            "Open the file with PRAGMA synchronous = FULL.",
        )
    ],
    "PRAGMA journal_mode": [
        _rule(
            "journal_mode",
            ("wal", "delete", "truncate", "persist"),
            "Without a journal on the disk a crash in a transaction damages the file.",
            "PRAGMA journal_mode = WAL.",
        )
    ],
}


def _hosted(setting: str, found: str, why: str) -> Rule:
    """Return the rule for a value that is usually unsafe, and that a hosting service says is safe on its servers.

    The rule reports the value as `Severity.UNSEEN`, because reliamq cannot check what the service says.
    found: the value and the service, such as `off at Neon`.  why: what the service says.
    """
    fix = "Nothing needs to change; ask the service if you have to know."
    required = f"on, or {found}"
    return _rule(setting, lambda value: value != found, why, fix, Severity.UNSEEN, required=required)


def _unless_at_neon(setting: str) -> str:
    return f"""SELECT current_setting('{setting}') || CASE WHEN current_setting('{setting}') = 'off'
    AND coalesce(current_setting('neon.tenant_id', true), '') <> '' THEN ' at Neon' ELSE '' END"""


NEON = (
    "Neon keeps commits outside the server, and says that COMMIT waits until a majority of its safekeepers has them. "
    "reliamq cannot see whether that is so."
)
SYNCHRONOUS_COMMIT = (
    "Set synchronous_commit = on, also for this role and database (ALTER ROLE … SET, ALTER DATABASE …)."
)
POSTGRESQL: Rules = {
    _unless_at_neon("fsync"): [
        _hosted("fsync", "off at Neon", NEON),
        _rule(
            "fsync",
            "on",
            "Commits are not forced to the disk: a crash of the machine loses or damages them.",
            "Set fsync = on.",
        ),
    ],
    "SHOW synchronous_commit": [
        _rule(
            "synchronous_commit",
            ("on", "remote_write", "remote_apply", "local"),
            "COMMIT answers before the order is on the disk; a crash loses it, with its message.",
            SYNCHRONOUS_COMMIT,
        )
    ],
    """SELECT coalesce(string_agg(DISTINCT rolname::text, ', '), 'none') FROM pg_db_role_setting
    JOIN pg_roles ON pg_roles.oid = setrole LEFT JOIN pg_database ON pg_database.oid = setdatabase
    WHERE 'synchronous_commit=off' = ANY (setconfig) AND coalesce(datname, current_database()) = current_database()
    AND rolname <> current_user""": [
        _rule(
            "synchronous_commit of other roles",
            NONE,
            "What these roles commit may not be on the disk when COMMIT answers; a crash loses it, with its messages.",
            "ALTER ROLE … RESET synchronous_commit (and … IN DATABASE …), where the role adds or handles messages.",
            Severity.RISKS,
        )
    ],
    """SELECT CASE WHEN current_setting('synchronous_standby_names') = '' THEN 'none'
    WHEN current_setting('synchronous_commit') = 'local' THEN 'not waited for' ELSE 'waited for' END""": [
        _rule(
            "synchronous standbys",
            (NONE, "waited for"),
            "synchronous_commit = local does not wait for the standbys that there are: a failover loses the order.",
            SYNCHRONOUS_COMMIT,
            Severity.RISKS,
        )
    ],
    """SELECT coalesce(string_agg(relname, ', '), 'none') FROM pg_class
    WHERE relpersistence = 'u' AND relkind = 'r' AND relname IN :tables AND relnamespace IN
    (SELECT oid FROM pg_namespace WHERE nspname = coalesce(CAST(:schema AS name), nspname))""": [
        _rule(
            "unlogged tables",
            NONE,
            "PostgreSQL empties an unlogged table after a crash: messages in the outbox and processed ids are gone.",
            "ALTER TABLE … SET LOGGED.",
        )
    ],
    _unless_at_neon("full_page_writes"): [
        _hosted("full_page_writes", "off at Neon", NEON),
        _rule(
            "full_page_writes",
            "on",
            "A page half written in a crash cannot be repaired.",
            "Set full_page_writes = on, unless the file system writes pages atomically.",
        ),
    ],
    "SELECT pg_is_in_recovery()::text": [
        _rule(
            "in recovery",
            "false",
            "It is a standby: nothing can be written, so no order and no message.",
            "Point the database URL at the primary.",
        )
    ],
}

_OUR_TABLES = "table_schema = coalesce(:schema, database()) AND table_name IN :tables"
# MySQL and MariaDB name these variables differently.  A timeout of a day or more counts as none.
SEMI_SYNCHRONOUS = """SELECT CASE
    WHEN coalesce(max(variable_name LIKE '%enabled' AND variable_value = 'ON'), 0) = 0 THEN 'off'
    WHEN max(CASE WHEN variable_name LIKE '%timeout' THEN CAST(variable_value AS UNSIGNED) < 86400000
        ELSE variable_name LIKE '%wait_no%' AND variable_value = 'OFF' END) THEN 'falls back to asynchronous'
    ELSE 'waits' END
    FROM /*M! information_schema. */ /*!80000 performance_schema. */ global_variables
    WHERE variable_name LIKE 'rpl_semi_sync_master%' OR variable_name LIKE 'rpl_semi_sync_source%'"""
MYSQL: Rules = {
    "SELECT @@innodb_flush_log_at_trx_commit": [
        _rule(
            "innodb_flush_log_at_trx_commit",
            ("1", "3"),  # 3 is MariaDB's: as 1, with one more flush
            "COMMIT answers before the order is on the disk; a crash loses up to a second of orders and messages.",
            "SET GLOBAL innodb_flush_log_at_trx_commit = 1, and in the server's configuration file.",
        )
    ],
    "SELECT CASE WHEN @@log_bin = 0 THEN 'no binary log' ELSE @@sync_binlog END": [
        _rule(
            "sync_binlog",
            ("no binary log", "1"),
            "After a crash the server rolls back what its binary log does not have, also what was committed.",
            "SET GLOBAL sync_binlog = 1, and in the server's configuration file.",
        )
    ],
    """SELECT CASE WHEN @@innodb_doublewrite IN ('0', 'OFF') AND @@datadir LIKE '/rdsdbdata/%'
    THEN 'off at Amazon RDS' ELSE @@innodb_doublewrite END""": [
        _hosted(
            "innodb_doublewrite",
            "off at Amazon RDS",
            "RDS says that its storage writes pages whole (Optimized Writes). reliamq cannot see whether that is so.",
        ),
        _rule(
            "innodb_doublewrite",
            ("1", "ON", "DETECT_AND_RECOVER", "fast"),  # fast: MariaDB 11, as safe as ON
            "A page half written in a crash cannot be repaired.",
            "Set innodb_doublewrite = ON, unless the file system writes pages atomically.",
        ),
    ],
    # Each kind of server runs one of the two comments.
    """SELECT coalesce(max(concat(variable_value, ' nodes')), 'none')
    FROM /*M! information_schema. */ /*!80000 performance_schema. */ global_status
    WHERE variable_name = 'wsrep_cluster_size' AND variable_value > 1""": [
        _rule(
            "Galera cluster",
            NONE,
            "Its nodes do not know each other's locks: where transactions on two nodes add messages of one key, these "
            "may be sent in another order than they were committed.",
            "Have all writers use one node, and another only when that one fails.",
            Severity.RISKS,
        )
    ],
    SEMI_SYNCHRONOUS: [
        _rule(
            "semi-synchronous replication",
            ("off", "waits"),
            "When no replica answers within the timeout, commits succeed without one and the client is not told: a "
            "failover then loses orders, and the effects of messages that were acknowledged.",
            "Set rpl_semi_sync_source_timeout (MariaDB: rpl_semi_sync_master_timeout) to 4294967295, and keep "
            "rpl_semi_sync_source_wait_no_replica (rpl_semi_sync_master_wait_no_slave) on.",
            Severity.RISKS,
        )
    ],
    "SELECT @@read_only": [
        _rule(
            "read_only",
            ("0", "OFF"),
            "It is a replica, or closed: nothing can be written, so no order and no message.",
            "Point the database URL at the primary.",
        )
    ],
    f"""SELECT coalesce(group_concat(table_name), 'none') FROM information_schema.tables
    WHERE {_OUR_TABLES} AND engine <> 'InnoDB'""": [  # noqa: S608  # constants
        _rule(
            "tables without transactions",
            NONE,
            "What is written there stays when the order is rolled back, and goes in a crash.",
            "ALTER TABLE … ENGINE = InnoDB.",
        )
    ],
    f"""SELECT coalesce(group_concat(DISTINCT table_name), 'none') FROM information_schema.columns
    WHERE {_OUR_TABLES} AND collation_name NOT LIKE '%~_bin' ESCAPE '~'""": [  # noqa: S608  # constants
        _rule(
            "tables that compare loosely",
            NONE,
            "Ids that differ in upper and lower case alone are taken for the same: a message is dropped as processed.",
            "ALTER TABLE … CONVERT TO CHARACTER SET utf8mb4 COLLATE utf8mb4_bin.",
        )
    ],
}

RULES = {"sqlite": SQLITE, "postgresql": POSTGRESQL, "mysql": MYSQL, "mariadb": MYSQL}


async def audit_database(engine: AsyncEngine, *, tables: TableSettings = DEFAULT_TABLES) -> Sequence[Finding]:
    """Return the unsafe live settings of a database.  Raises BrokerUnavailable if it cannot be opened.

    tables: the prefix and the schema of the tables that are checked.
    """
    subject = f"database {masked(engine.url.render_as_string())}"
    audit = Audit(Durability.REPLICATED)
    rules = RULES.get(engine.dialect.name)
    if rules is None:
        fix = "Check its durability by hand."
        audit.unseen(subject, "durability", f"reliamq does not know {engine.dialect.name}", fix)
    elif (missing := _missing_file(engine)) is not None:  # a connection would create it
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
    "If the database existed before, the messages in its outbox are gone.",
    "Correct the URL or restore the file. In a new project, start the application once to create it.",
)


def _missing_file(engine: AsyncEngine) -> Path | None:
    """Return the path of an SQLite database that does not exist yet; None: it exists, or is no file."""
    name = engine.url.database
    if engine.dialect.name != "sqlite" or not name or name == ":memory:" or name.startswith("file:"):
        return None
    path = Path(name).absolute()
    return None if path.exists() else path


async def _check(
    audit: Audit, connection: AsyncConnection, subject: str, queries: Rules, tables: TableSettings
) -> None:
    for query, rules in queries.items():
        setting = rules[0].setting
        try:
            found = await connection.scalar(_about(tables, query))
        except SQLAlchemyError as error:
            fix = "Give the user the right to read it, or check it by hand."
            audit.unseen(subject, setting, f"not readable ({str(error).splitlines()[0]})", fix)
            await connection.rollback()  # PostgreSQL refuses further statements of a failed transaction
            continue
        audit.check(rules, {subject: {setting: str(found)}}, of=subject)


def _about(tables: TableSettings, query: str) -> TextClause:
    """Return a query with the names of the tables, if it asks about tables."""
    if ":tables" not in query:
        return text(query)
    names: BindParameter[list[str]] = bindparam("tables", [tables.prefix + name for name in TABLES], expanding=True)
    return text(query).bindparams(names, schema=tables.schema)
