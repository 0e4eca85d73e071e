"""Diverged messages are listed and reviewed while other processes still run version 0.3."""

import sys

import anyio
import pytest

from reliamq.history.reconciliation.continuous import rounds
from tests.core.history.reconciling import Service, next_status, run_reconcile, shop_in
from tests.core.history.test_diverged import FIRST, review_options, send_two_versions
from tests.support.dashboards import TOKEN
from tests.system.upgrade.released import RELEASE_0_3, environment

pytestmark = [pytest.mark.anyio, pytest.mark.full("upgrade"), pytest.mark.usefixtures("_unhurried_history")]


async def test_an_old_consumer_is_read_by_its_dashboard_and_by_its_database(tmp_path, monkeypatch):
    monkeypatch.setattr(rounds, "DELAY_SECONDS", 0.0)
    await send_two_versions(Service(tmp_path, groups=["billing"]), [FIRST])
    command = [sys.executable, "-m", "tests.system.upgrade.diverging", str(tmp_path)]

    async with await anyio.open_process(command, env=environment(RELEASE_0_3), stderr=None) as old:
        url = (await old.stdout.receive()).decode().strip()
        shop = Service(tmp_path, services={"billing": {"url": url, "token": TOKEN}})
        assert (await next_status(shop_in(tmp_path, "billing"))).diverged == 2

        await run_reconcile(shop.app, *review_options(await run_reconcile(shop.app)))
        assert "2 sent = 2 reviewed" in (await run_reconcile(shop.app)).stdout

    assert old.returncode == 0
