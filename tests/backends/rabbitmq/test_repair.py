"""A repair while a long retry waits in the delay queues, whose messages RabbitMQ only counts."""

import pytest

from tests.backends.all.reconciling import Shop
from tests.core.history.reconciling import run_reconcile
from tests.integrations.ui.conftest import operator_client, wait_for_job
from tests.integrations.ui.test_repair import check, confirm, until_pending
from tests.support.tenants import sql

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.full("core"),  # a single node is enough
    pytest.mark.xdist_group("rabbitmq"),
    pytest.mark.usefixtures("_unhurried_history"),
]


async def shop_with_a_retry(rabbitmq, folder, orders, history):
    """Return an application that has handled the orders from 1 on, and retries order 0 in an hour."""
    url = f"{rabbitmq.url}?replicas={rabbitmq.size}&management_url={rabbitmq.management_url}"
    shop = Shop(url, folder, "orders", history={"keep": history})
    shop.retries = {0: False}
    await shop.send(range(orders + 1))
    await shop.drain()
    await shop.wait_for_effects(range(1, orders + 1))
    await shop.reconcile_until(lambda result: result.is_complete)
    return shop


async def lose_effects(folder):
    statements = [f"DELETE FROM {table} WHERE group_name = 'ledger'" for table in ("effects", "reliamq_processed")]
    await sql(f"sqlite:///{folder}/shop.db", *statements)


async def repair(shop):
    done = await run_reconcile(shop.app(), "--repair")
    return done.exit_code, done.stdout.splitlines()[-1]


@pytest.mark.parametrize(("history", "lost", "sent"), [("1h", 471, 471), ("1h", 1, 1), (0, 20, 21)])
async def test_every_lost_message_is_repaired(rabbitmq, tmp_path, history, lost, sent):
    shop = await shop_with_a_retry(rabbitmq, tmp_path, lost, history)
    await lose_effects(tmp_path)

    assert await repair(shop) == (0, f"{sent} republished")

    await shop.drain()
    assert await shop.without_effect() == {("ledger", "0")}
    assert set((await shop.effects()).values()) == {1}


@pytest.mark.parametrize(("history", "strict_code"), [("1h", 0), (0, 3)])
async def test_without_a_loss_the_retry_is_not_sent_early(rabbitmq, tmp_path, history, strict_code):
    shop = await shop_with_a_retry(rabbitmq, tmp_path, 3, history)

    assert await repair(shop) == (0, "0 republished")
    assert (await run_reconcile(shop.app(), "--strict")).exit_code == strict_code


async def test_a_recorded_retry_that_the_broker_has_lost_is_not_taken_for_pending(rabbitmq, tmp_path):
    shop = await shop_with_a_retry(rabbitmq, tmp_path, 5, "1h")
    await lose_effects(tmp_path)
    columns = "group_name, message_type, event, happened_at, retry_at, expires_at"
    await sql(
        f"sqlite:///{tmp_path}/shop.db",
        f"INSERT INTO reliamq_history_event (message_id, topic, {columns}) SELECT sent.message_id, sent.topic, "
        f"{columns} FROM reliamq_history_event, reliamq_outbox_sent AS sent",
    )

    assert (await run_reconcile(shop.app(), "--strict")).exit_code == 3
    assert await repair(shop) == (0, "6 republished")


async def test_the_dashboard_repairs_presumed_losses_and_waits_for_a_counted_backlog(rabbitmq, tmp_path, monkeypatch):
    shop = await shop_with_a_retry(rabbitmq, tmp_path, 5, "1h")
    await lose_effects(tmp_path)

    async with operator_client(shop.app()) as dashboard:
        preview = await check(dashboard, "/repair")
        job = await until_pending(dashboard, await confirm(dashboard, preview))
        await shop.drain()
        await shop.reconcile_until(lambda result: result.is_complete and not result.unknown)
        monkeypatch.setattr("reliamq.ui.reconciliation.repair.MAX_IDLE_SECONDS", 0)
        job = await wait_for_job(dashboard, job)

    assert any("runs early" in warning for warning in preview["plan"]["warnings"])
    assert (job["done"], job["summary"]["handled"], job["is_verified"]) == (5, 5, False)
    assert await shop.without_effect() == {("ledger", "0")}
