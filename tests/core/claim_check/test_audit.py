"""The audit reads the lifecycle rules that can apply to bodies, and reports when it cannot read them."""

import sys

import pytest

from reliamq.claim_check import ClaimCheck
from reliamq.operations.audit import audit_all
from reliamq.spi import Severity
from tests.core.claim_check.support import THRESHOLD, Billing, invoice
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

ENABLED = "<Status>Enabled</Status>"
TOMORROW = "<Expiration><Days>1</Days></Expiration>"
TAG = "<Tag><Key>temporary</Key><Value>yes</Value></Tag>"


async def findings_about(setting, app):
    return [finding for finding in await audit_all(app) if finding.setting == setting]


def transition(storage_class):
    return f"<Transition><Days>1</Days><StorageClass>{storage_class}</StorageClass></Transition>"


@pytest.mark.full
async def test_only_rules_that_remove_bodies_count(tmp_path, stub):
    app = Billing(tmp_path, stub.settings).app
    harmless = [
        f"<Status>Disabled</Status>{TOMORROW}",
        f"{ENABLED}<Filter><Prefix>logs/</Prefix></Filter>{TOMORROW}",
        f"{ENABLED}<Filter><And><Prefix>bodies/</Prefix>{TAG}</And></Filter>{TOMORROW}",
        f"{ENABLED}{transition('STANDARD_IA')}",
        f"{ENABLED}<Expiration><Days>30</Days></Expiration>",
    ]
    harmful = [
        f"{ENABLED}<Prefix>bod</Prefix>{TOMORROW}",
        f"{ENABLED}<Filter><Prefix>bodies/invoices/tenant-acme/</Prefix></Filter>{TOMORROW}",
        f"{ENABLED}<Expiration><Date>2040-01-01T00:00:00Z</Date></Expiration>",
        f"{ENABLED}{transition('GLACIER')}",
    ]

    async def severities(*rules):
        stub.lifecycle = "".join(f"<Rule><ID>rule</ID>{rule}</Rule>" for rule in rules)
        return [finding.severity for finding in await findings_about("lifecycle", app)]

    assert await severities(*harmless) == []
    for rule in harmful:
        assert await severities(*harmless, rule) == [Severity.LOSES], rule


async def test_a_rule_that_expires_bodies_too_early_is_reported(tmp_path, stub):
    stub.lifecycle = f"<Rule><ID>rule</ID>{ENABLED}{TOMORROW}</Rule>"

    (finding,) = await findings_about("lifecycle", Billing(tmp_path, stub.settings).app)

    assert finding.severity is Severity.LOSES


@pytest.mark.full
async def test_the_audit_reports_rules_that_it_cannot_read(billing, tmp_path, stub, monkeypatch):
    (finding,) = await findings_about("lifecycle", billing.app)
    assert finding.severity is Severity.UNSEEN
    assert "less than 14 days old" in finding.fix

    app = Billing(tmp_path, stub.settings).app
    (finding,) = await findings_about("lifecycle", app)
    assert "s3:GetLifecycleConfiguration" in finding.found

    monkeypatch.setitem(sys.modules, "botocore.session", None)
    (finding,) = await findings_about("lifecycle", app)
    assert "pip install botocore" in finding.found


@pytest.mark.xdist_group("mysql")
async def test_a_small_packet_limit_is_reported_and_a_body_within_it_is_relayed(tmp_path, bodies, mysql_url, caplog):
    (packet_limit,) = await sql(mysql_url, "SELECT @@max_allowed_packet")
    too_large = ClaimCheck(threshold_bytes=THRESHOLD, max_body_bytes=packet_limit)
    billing = Billing(tmp_path, {"url": bodies}, database=mysql_url, claim_check=too_large)
    async with billing.app, billing.running():
        await billing.add(invoice(1, size=5_000_000))
        await eventually(lambda: billing.handled)

    (finding,) = await findings_about("max_allowed_packet", billing.app)
    assert str(finding) in caplog.text

    claim_check = ClaimCheck(threshold_bytes=THRESHOLD, max_body_bytes=5_000_000)
    smaller = Billing(tmp_path, {"url": bodies}, database=mysql_url, claim_check=claim_check)
    assert await findings_about("max_allowed_packet", smaller.app) == []
