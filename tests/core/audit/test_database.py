"""The audit finds the settings of a live database that can lose commits (S2)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest
from sqlalchemy import make_url, text

from reliamq import idempotency, outbox
from reliamq.database import open_engine
from reliamq.durability.audit import audit_database
from reliamq.spi import BrokerUnavailable, Finding, Severity
from tests.core.database.conftest import query
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.servers.mysql import MysqlServer, run_galera, run_mysql
from tests.support.waiting import wait_until

pytestmark = pytest.mark.anyio
on_mysql = pytest.mark.xdist_group("mysql")


async def audited(url: str) -> Sequence[Finding]:
    async with open_engine(url) as engine:
        return await audit_database(engine)


def execute(url: str, *statements: str) -> None:
    with psycopg.connect(url, autocommit=True) as connection:
        for statement in statements:
            connection.execute(statement.encode())


@contextmanager
def server_set_to(url: str, setting: str, value: str) -> Iterator[None]:
    """Change a setting of the whole server until the block ends."""
    original = query(url, f"SHOW {setting}")
    execute(url, f"ALTER SYSTEM SET {setting} = '{value}'", "SELECT pg_reload_conf()")
    try:
        wait_until(lambda: query(url, f"SHOW {setting}") == [value])
        yield
    finally:
        execute(url, f"ALTER SYSTEM RESET {setting}", "SELECT pg_reload_conf()")
        wait_until(lambda: query(url, f"SHOW {setting}") == original)


async def test_a_safe_server_and_a_safe_file_have_no_findings(postgresql_url: str, tmp_path: Path) -> None:
    with server_set_to(postgresql_url, "fsync", "on"):
        assert await audited(postgresql_url) == []
    (tmp_path / "app.db").touch()
    assert await audited(f"sqlite:///{tmp_path}/app.db") == []


async def test_a_missing_file_is_reported_and_not_created(tmp_path: Path) -> None:
    (finding,) = await audited(f"sqlite:///{tmp_path}/app.db")

    assert (finding.severity, finding.setting) == (Severity.LOSES, "file")
    assert f"file is missing ({tmp_path}/app.db)." in str(finding)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("change", "setting", "found"),
    [
        ("ALTER DATABASE {database} SET synchronous_commit = off", "synchronous_commit", "off"),
        ("CREATE UNLOGGED TABLE reliamq_outbox (position bigint)", "unlogged tables", "reliamq_outbox"),
    ],
)
async def test_an_unsafe_setting_is_reported_with_its_value_and_a_fix(
    postgresql_url: str, change: str, setting: str, found: str
) -> None:
    execute(postgresql_url, change.format(database=make_url(postgresql_url).database))

    with server_set_to(postgresql_url, "fsync", "on"):
        (finding,) = await audited(postgresql_url)

    assert (finding.severity, finding.setting, finding.found) == (Severity.LOSES, setting, found)
    assert "ALTER" in finding.fix


@pytest.mark.parametrize("setting", ["fsync", "full_page_writes"])
async def test_settings_are_read_from_the_running_server(postgresql_url: str, setting: str) -> None:
    with server_set_to(postgresql_url, setting, "off"):
        findings = await audited(postgresql_url)

    assert setting in [finding.setting for finding in findings if finding.severity is Severity.LOSES]


@pytest.mark.parametrize("setting", ["fsync", "full_page_writes"])
async def test_a_setting_managed_by_the_provider_is_reported_as_unverified(postgresql_url: str, setting: str) -> None:
    """Neon turns these settings off and stores commits elsewhere, so the audit can neither pass nor fail them."""
    database = make_url(postgresql_url).database
    execute(postgresql_url, f"ALTER DATABASE {database} SET neon.tenant_id = 'a1'")
    with server_set_to(postgresql_url, setting, "off"):
        findings = {finding.setting: finding for finding in await audited(postgresql_url)}

    assert findings[setting].severity is Severity.UNSEEN
    assert "reliamq cannot verify" in findings[setting].why


async def test_the_storage_settings_of_aurora_are_reported_as_unverified(postgresql_url: str) -> None:
    execute(postgresql_url, "CREATE FUNCTION aurora_version() RETURNS text RETURN '17.4.0'")
    with server_set_to(postgresql_url, "full_page_writes", "off"):  # fsync is off already
        findings = await audited(postgresql_url)

    assert [(finding.setting, finding.found, finding.severity) for finding in findings] == [
        ("fsync", "off at Aurora", Severity.UNSEEN),
        ("full_page_writes", "off at Aurora", Severity.UNSEEN),
    ]


async def test_commits_that_do_not_wait_for_the_standbys_are_a_risk(postgresql_url: str) -> None:
    execute(postgresql_url, f"ALTER DATABASE {make_url(postgresql_url).database} SET synchronous_commit = local")
    with server_set_to(postgresql_url, "synchronous_standby_names", "elsewhere"):
        findings = await audited(postgresql_url)

    (standbys,) = [finding for finding in findings if finding.setting == "synchronous standbys"]
    assert standbys.severity is Severity.RISKS


async def test_other_roles_that_do_not_wait_for_the_disk_are_a_risk(postgresql_url: str) -> None:
    database = make_url(postgresql_url).database
    execute(
        postgresql_url,
        "CREATE ROLE asynchronous LOGIN",
        "CREATE ROLE elsewhere LOGIN",
        f"ALTER ROLE asynchronous IN DATABASE {database} SET synchronous_commit = off",
        "ALTER ROLE elsewhere IN DATABASE postgres SET synchronous_commit = off",
    )
    try:
        findings = await audited(postgresql_url)
    finally:
        execute(postgresql_url, "DROP ROLE asynchronous", "DROP ROLE elsewhere")

    (others,) = [finding for finding in findings if finding.setting == "synchronous_commit of other roles"]
    assert (others.severity, others.found) == (Severity.RISKS, "asynchronous")


async def test_the_tables_of_reliamq_are_logged(postgresql_url: str) -> None:
    async with open_engine(postgresql_url) as engine:
        await outbox.create_tables_async(engine)
        async with engine.connect() as connection:
            kinds = await connection.scalars(
                text("SELECT relpersistence FROM pg_class WHERE starts_with(relname, 'reliamq_')")
            )
            assert set(kinds) == {"p"}


async def test_an_unreachable_server_is_named_without_its_password() -> None:
    with pytest.raises(BrokerUnavailable) as caught:
        await audited(f"postgresql://ada:hunter2@{CLOSED_ADDRESS}/app?sslpassword=hunter2")
    assert f"{CLOSED_ADDRESS}/app" in str(caught.value)
    assert "hunter2" not in str(caught.value)


async def test_a_value_that_cannot_be_read_is_a_finding_and_the_others_are_read(postgresql_url: str) -> None:
    database = make_url(postgresql_url).database
    execute(
        postgresql_url,
        "DROP ROLE IF EXISTS auditor",
        "CREATE ROLE auditor LOGIN",
        "REVOKE EXECUTE ON FUNCTION pg_is_in_recovery() FROM PUBLIC",
        f"ALTER DATABASE {database} SET synchronous_commit = off",
    )

    findings = await audited(postgresql_url.replace("postgres@", "auditor@"))

    severities = {finding.setting: finding.severity for finding in findings}
    assert severities["in recovery"] is Severity.UNSEEN
    assert severities["synchronous_commit"] is Severity.LOSES


# --- MySQL and MariaDB ------------------------------------------------------------------------------------------------


@pytest.fixture
async def tables(mysql_url: str, mysql_server: MysqlServer) -> AsyncIterator[str]:
    """The URL of a safely configured database with the outbox's tables."""
    mysql_server.execute("SET GLOBAL innodb_flush_log_at_trx_commit = 1, GLOBAL sync_binlog = 1")
    async with open_engine(mysql_url) as engine:
        await outbox.create_tables_async(engine, keep=True)
        await idempotency.create_tables_async(engine)
    yield mysql_url
    mysql_server.execute("SET GLOBAL innodb_flush_log_at_trx_commit = 2, GLOBAL sync_binlog = 0, GLOBAL read_only = 0")


@on_mysql
async def test_a_safe_mysql_server_has_no_findings(tables: str) -> None:
    assert await audited(tables) == []


@on_mysql
@pytest.mark.parametrize(
    ("statement", "setting", "found"),
    [
        ("SET GLOBAL innodb_flush_log_at_trx_commit = 2", "innodb_flush_log_at_trx_commit", "2"),
        ("SET GLOBAL read_only = 1", "read_only", "1"),
        (
            "ALTER TABLE {database}.reliamq_outbox_lease ENGINE = MyISAM",
            "tables without transactions",
            "reliamq_outbox_lease",
        ),
        (
            "ALTER TABLE {database}.reliamq_processed CONVERT TO CHARACTER SET utf8mb4 COLLATE utf8mb4_general_ci",
            "tables that compare loosely",
            "reliamq_processed",
        ),
    ],
)
async def test_an_unsafe_mysql_setting_is_reported(
    mysql_server: MysqlServer, tables: str, statement: str, setting: str, found: str
) -> None:
    mysql_server.execute(statement.format(database=make_url(tables).database))
    (finding,) = await audited(tables)

    assert (finding.severity, finding.setting, finding.found) == (Severity.LOSES, setting, found)
    assert finding.fix


@pytest.mark.full("mysql")
@on_mysql
async def test_a_reader_of_aurora_mysql_is_reported() -> None:
    """It has innodb_read_only instead of read_only."""
    with run_mysql("--innodb-read-only", "--skip-log-bin") as server:
        severities = {finding.setting: finding.severity for finding in await audited(server.url("mysql"))}

    assert severities["innodb_read_only"] is Severity.LOSES
    assert "read_only" not in severities


@pytest.mark.full("mariadb")
@on_mysql
async def test_a_galera_cluster_is_a_risk_for_the_order_of_a_key() -> None:
    with run_galera() as url:
        findings = {finding.setting: finding for finding in await audited(url)}

    assert (findings["Galera cluster"].severity, findings["Galera cluster"].found) == (Severity.RISKS, "2 nodes")
    assert "one node" in findings["Galera cluster"].fix
