"""`reconcile --strict` and `reconcile --repair` fail after a loss, and succeed on a healthy system."""

import pytest

from tests.core.history.reconciling import Service, run_reconcile
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.usefixtures("_unhurried_history")]


async def test_strict_passes_if_sent_rows_are_kept_longer_than_the_inbox(tmp_path):
    billing = Service(tmp_path, "billing").handle("billing")
    shop = Service(tmp_path, outbox={"keep": "90d"}, services={"billing": {"database": billing.database}})
    await billing.start()
    await shop.send(["old"])
    await billing.work()
    await shop.age(60 * 86_400)
    await billing.age(60 * 86_400)
    await sql(billing.database, "DELETE FROM reliamq_processed")

    done = await run_reconcile(shop.app, "--strict")

    assert (done.exit_code, "--since all" in done.stderr) == (0, True)


async def test_rows_that_were_sent_to_another_broker_are_missing(tmp_path):
    shop = Service(tmp_path).handle("billing")
    await shop.start()
    await Service(tmp_path, broker=f"embedded:///{tmp_path}/laptop.db").handle("billing").send(["a"])

    assert (await run_reconcile(shop.app, "--strict")).exit_code == 1


async def test_strict_passes_in_a_service_that_has_sent_nothing(tmp_path):
    shop = Service(tmp_path).handle("billing")
    await shop.start()

    done = await run_reconcile(shop.app, "--strict")

    assert (done.exit_code, "has sent nothing" in done.stderr) == (0, True)


async def test_an_unlisted_service_does_not_fail_a_repair_without_a_loss(tmp_path):
    billing = Service(tmp_path, "billing").handle("billing")
    shop = Service(tmp_path)
    await billing.start()
    await shop.send(["a"])
    await billing.work()

    done = await run_reconcile(shop.app, "--repair")

    assert (done.exit_code, "incomplete" in done.stderr, "1 unknown" in done.stdout) == (0, False, True)


async def wait_until_noticed(service, run):
    async with service.running(run):
        await eventually(lambda: sql(service.database, "SELECT 1 FROM reliamq_lock WHERE name LIKE '%-loss'"))


async def test_a_repair_fails_after_a_wipe_that_only_a_handler_without_records_has_suffered(tmp_path):
    shop = Service(tmp_path).handle("cache", effects="repeatable")
    await shop.send(["a"])
    shop.wipe()
    await wait_until_noticed(shop, shop.app.run_relay)

    done = await run_reconcile(shop.app, "--repair")
    assert (done.exit_code, "outbox replay" in done.stdout) == (3, True)

    await sql(shop.database, "DELETE FROM reliamq_outbox_sent")
    await shop.send(["later"])
    await shop.work()
    assert (await run_reconcile(shop.app, "--repair")).exit_code == 0


async def test_a_repair_fails_if_the_loss_includes_the_records_of_the_group(tmp_path):
    billing = Service(tmp_path, "billing").handle("billing")
    shop = Service(tmp_path, services={"billing": {"database": billing.database}})
    await billing.start()
    await shop.send(["a"])
    await billing.work()
    await sql(billing.database, *(f"DELETE FROM reliamq_{table}" for table in ("processed", "history_group", "lock")))
    await wait_until_noticed(billing, billing.app.run_worker)

    done = await run_reconcile(shop.app, "--repair")

    assert (done.exit_code, "the repair is incomplete" in done.stderr) == (3, True)


async def test_a_handler_without_records_fails_a_repair_only_after_a_loss(tmp_path):
    shop = Service(tmp_path).handle("billing").handle("cache", effects="repeatable")
    await shop.send(["a"])
    await shop.work()
    assert (await run_reconcile(shop.app, "--repair")).exit_code == 0

    await shop.send(["b"])
    shop.lose("b")
    assert (await run_reconcile(shop.app, "--repair")).exit_code == 3
