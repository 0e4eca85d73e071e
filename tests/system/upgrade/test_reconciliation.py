"""Continuous reconciliation takes turns with version 0.3, and each version reads the other's dashboard."""

import json
import sys
from functools import partial

import anyio
import pytest

from reliamq.history import AffectedGroup
from reliamq.history.reconciliation.continuous import rounds
from tests.core.history.reconciling import Service, next_status
from tests.core.history.test_noticed_losses import record_loss
from tests.support.dashboards import TOKEN, service_settings
from tests.system.upgrade.reconciling import publisher
from tests.system.upgrade.released import RELEASE_0_3, environment, run_module

pytestmark = [pytest.mark.anyio, pytest.mark.full("upgrade"), pytest.mark.usefixtures("_unhurried_history")]
ONE_MISSING = (AffectedGroup("orders", "billing", "billing", missing=1),)


@pytest.fixture
async def billing(tmp_path, monkeypatch):
    """A consumer that misses one message, and has noticed a loss."""
    monkeypatch.setattr(rounds, "DELAY_SECONDS", 0.0)
    monkeypatch.setattr(rounds, "OVERHEAD_ROWS", 0)
    billing = Service(tmp_path, "billing").handle("billing")
    await billing.start()
    await billing.age(30)
    await Service(tmp_path, groups=["billing"]).send(["lost"])
    billing.lose("lost")
    await record_loss(billing.database)
    return billing


async def test_an_old_publisher_takes_a_turn_and_reads_a_new_dashboard(tmp_path, billing):
    async with service_settings(billing.app) as settings:
        shop = publisher(tmp_path, settings)
        assert (await next_status(shop)).affected == ONE_MISSING

        arguments = json.dumps([str(tmp_path), settings])
        await anyio.to_thread.run_sync(partial(run_module, RELEASE_0_3, publisher.__module__, input=arguments))
        status = await shop.app.reconciliation_status()
        assert (status.missing, status.is_complete, status.affected) == (1, True, ())

        assert (await next_status(shop)).affected == ONE_MISSING


async def test_a_new_publisher_reads_an_old_dashboard(tmp_path, billing):
    command = [sys.executable, "-m", "tests.system.upgrade.diverging", str(tmp_path)]
    async with await anyio.open_process(command, env=environment(RELEASE_0_3), stderr=None) as old:
        url = (await old.stdout.receive()).decode().strip()
        status = await next_status(publisher(tmp_path, {"url": url, "token": TOKEN}))

    assert (status.is_complete, status.affected, old.returncode) == (True, ONE_MISSING, 0)
