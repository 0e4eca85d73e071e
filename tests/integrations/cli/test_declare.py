"""`reliamq declare`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from reliamq import Tenant
from tests.core.history.reconciling import Order, Service
from tests.integrations.cli.grouping import reliamq
from tests.support.tenants import sql

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]


@pytest.mark.full
async def test_declare_creates_what_a_dry_run_has_named(tmp_path: Path) -> None:
    shop = Service(tmp_path, groups=["mail"]).handle("billing")

    planned = (await reliamq(shop, "declare --dry-run")).stdout
    assert list(tmp_path.iterdir()) == []
    assert "would create topic 'orders'\n" in planned
    assert "would create group 'mail' of topic 'orders'\n" in planned

    assert (await reliamq(shop, "declare")).stdout == planned.replace("would create", "created")
    tables = await sql(shop.database, "SELECT name FROM sqlite_master WHERE type = 'table' AND name LIKE 'reliamq%'")
    assert sorted(line.split("'")[1] for line in planned.splitlines() if " table " in line) == sorted(tables)
    recorded = await sql(shop.database, "SELECT DISTINCT group_name FROM reliamq_history_group ORDER BY 1")
    assert recorded == ["billing", "mail"]
    assert (await reliamq(shop, "declare")).stdout == "nothing was created\n"

    assert json.loads((await reliamq(shop.handle("audit"), "declare --json")).stdout) == {
        "dry_run": False,
        "created": [{"kind": "group", "name": "audit", "topic": "orders", "tenant": None}],
        "findings": [],
        "durable": True,
    }


@pytest.mark.parametrize("option", ["", "--dry-run"])
async def test_a_broker_that_is_not_durable_enough_fails(tmp_path: Path, option: str) -> None:
    shop = Service(tmp_path, durability="replicated").handle("billing")
    result = await reliamq(shop, f"declare {option}", code=1)

    assert "loses-messages: " in result.stdout
    assert "would not start" in result.stderr


@pytest.mark.full
async def test_every_tenant_and_every_broker_is_covered(tmp_path: Path) -> None:
    tenants = [Tenant("acme", database=f"sqlite:///{tmp_path}/acme.db")]
    shop = Service(tmp_path, tenants=lambda: tenants, brokers={"other": f"embedded:///{tmp_path}/other.db"})
    shop.handle("billing").app.topic("audits", Order, broker="other", groups=["audit"])

    created = (await reliamq(shop, "declare")).stdout
    assert "created table 'reliamq_outbox' of tenant 'acme'\n" in created
    assert "created table 'reliamq_lease'\n" in created
    assert "created topic 'audits'\n" in created

    await reliamq(shop, "groups remove audit --yes")
    listing = (await reliamq(shop, "groups list")).stdout
    assert "audits\taudit\t?" in listing
    assert "orders\tbilling\t0" in listing
