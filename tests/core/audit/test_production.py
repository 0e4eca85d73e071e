"""With the production profile, the audit checks what a production checklist would list."""

import json

import pytest

from reliamq import Reliamq, Settings, outbox
from reliamq.operations.audit import audit_all, audit_databases
from reliamq.operations.production.processes import audit_processes
from reliamq.operations.production.settings import audit_settings
from reliamq.spi import Severity
from tests.core.audit.test_database import execute
from tests.core.history.reconciling import Order, Service
from tests.support.docs import quickstart, reliamq, titled
from tests.support.servers.cluster import free_ports
from tests.support.servers.postgresql import PORTS, run_postgresql, run_standby
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


async def database_findings(url, profile="production", **settings):
    app = Reliamq(Settings(broker="memory://", database=url, profile=profile, **settings))
    return {finding.setting: finding for finding in await audit_databases(app) if finding.severity != Severity.LOSES}


def test_the_command_reports_a_group_without_a_worker_and_says_what_it_did_not_check(tmp_path):
    (tmp_path / "orders.py").write_text(quickstart())
    (tmp_path / "reliamq.toml").write_text(titled("quickstart.md", "reliamq.toml") + 'profile = "production"\n')
    assert reliamq(tmp_path, "declare", "orders:app").returncode == 0

    as_text = reliamq(tmp_path, "audit", "orders:app")
    as_json = reliamq(tmp_path, "audit", "orders:app", "--json")

    assert "group 'accounting' of topic 'orders': no worker is running" in as_text.stdout
    assert "not checked: backups" in as_text.stdout
    assert [item["severity"] for item in json.loads(as_json.stdout) if "workers" in item["setting"]] == ["note"]


async def test_secrets_in_files_are_named_but_not_shown(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pyproject.toml").write_text('[tool.reliamq.ui]\npassword = "correct-horse-battery"\ntoken = ""')
    (tmp_path / "reliamq.toml").write_text(
        'database = "postgresql://shop@127.0.0.1/shop?password_file=/run/secrets/database"\n'
        'broker = "redis://:correct-horse@127.0.0.1"\n'
    )

    findings = await audit_all(Service(tmp_path, profile="production", durability="development").app)

    found = {finding.subject: finding.found for finding in findings}
    assert found["reliamq.toml"] == "broker"
    assert found["pyproject.toml"] == "ui.password"
    assert found["settings"] == "development"
    assert "horse" not in str(findings)


@pytest.mark.parametrize("settings", [{"profile": "production"}, {"environment": "production"}, {}])
async def test_an_embedded_broker_is_questioned_in_production(tmp_path, settings):
    findings = await audit_all(Service(tmp_path, **settings).app)

    names = [finding.name for finding in findings if finding.found == "embedded"]
    assert names == (["risks:setting-broker:backend"] if settings else [])


def test_a_remote_broker_without_tls_is_reported():
    def settings_reported(url):  # `audit_all` would connect
        return [finding.setting for finding in audit_settings(Reliamq(Settings(broker=url)), [])]

    for url in ("redis://broker.invalid", "nats://broker.invalid", "kafka://127.0.0.1,broker.invalid"):
        assert settings_reported(url) == ["tls"]
    for url in ("rediss://broker.invalid", "redis://[::1]", "rabbitmq://localhost", "postgresql://localhost/shop"):
        assert settings_reported(url) == []


async def test_missing_tables_are_reported_and_not_created(tmp_path):
    findings = await audit_processes(Service(tmp_path, profile="production").app)

    assert "list of missing tables" in [finding.setting for finding in findings]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.full
async def test_a_consuming_service_is_reported_until_it_is_listed(tmp_path):
    ledger = Service(tmp_path, "ledger").handle("ledger")
    shop = Service(tmp_path, profile="production")
    await ledger.work()
    await shop.start()

    (finding,) = await audit_processes(shop.app)
    assert (finding.severity, finding.subject) == (Severity.UNSEEN, "group 'ledger' of topic 'orders'")

    listing = Service(tmp_path, profile="production", services={"ledger": {"database": ledger.database}})
    assert await audit_processes(listing.app) == []


@pytest.mark.full
async def test_an_old_unsent_message_and_a_missing_worker_are_reported_until_the_processes_run(tmp_path):
    async def is_clean():
        return not await audit_processes(shop.app)

    shop = Service(tmp_path, profile="production").handle("billing")
    async with shop.app, shop.app.transaction() as session:
        outbox.add(session, shop.orders, Order())
    await sql(shop.database, "UPDATE reliamq_outbox SET created_at = created_at - 3600")

    subjects = [finding.subject for finding in await audit_processes(shop.app)]
    assert subjects == ["group 'billing' of topic 'orders'", "outbox"]

    async with shop.running(shop.app.run_worker), shop.running(shop.app.run_relay):
        await eventually(is_clean)


async def test_postgresql_needs_a_standby_and_free_connections(postgresql_url):
    assert await database_findings(postgresql_url, profile="default") == {}
    assert list(await database_findings(postgresql_url)) == ["synchronous replication"]
    assert "number of free connections" in await database_findings(postgresql_url, database_pool_size=100)


async def test_a_large_table_is_reported_until_its_autovacuum_is_tuned(postgresql_url):
    setting = "list of large tables with the default autovacuum"
    estimate = "UPDATE pg_class SET reltuples = 2e6 WHERE relname = 'reliamq_processed'"
    execute(postgresql_url, "CREATE TABLE reliamq_processed ()", estimate)

    finding = (await database_findings(postgresql_url))[setting]
    execute(postgresql_url, finding.fix.partition(": ")[2].replace("…", finding.found))

    assert setting not in await database_findings(postgresql_url)


@pytest.mark.full("postgresql")
async def test_hosted_replication_is_unknown_and_a_synchronous_standby_is_safe():
    first, second = free_ports(2, PORTS)
    with run_postgresql(port=first) as primary, run_standby(primary, port=second):
        url = primary.url("postgres")
        execute(url, "CREATE ROLE rdsadmin")
        assert (await database_findings(url))["synchronous replication"].severity is Severity.UNSEEN

        primary.wait_for_standbys()
        assert await database_findings(url) == {}


@pytest.mark.xdist_group("mysql")
async def test_mysql_needs_a_replica_and_free_connections(mysql_url):
    findings = await database_findings(mysql_url)

    assert {setting: finding.found for setting, finding in findings.items()} == {"synchronous replication": "off"}
    assert "number of free connections" in await database_findings(mysql_url, database_pool_size=1000)
