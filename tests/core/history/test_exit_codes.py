"""Neither `reconcile --strict` nor `reconcile --repair` succeeds while a message may be lost."""

import pytest

from tests.core.history.reconciling import Service, run_reconcile
from tests.support.tenants import sql

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.usefixtures("_unhurried_history")]


async def test_both_cover_a_loss_that_is_older_than_a_day(tmp_path):
    shop = Service(tmp_path, outbox={"keep": "3d"}).handle("billing")
    await shop.send(["old"])
    shop.lose("old")
    await shop.age(2 * 86_400)

    assert (await run_reconcile(shop.app, "--strict")).exit_code == 1
    assert (await run_reconcile(shop.app, "--strict", "--since", "1d")).exit_code == 0
    assert (await run_reconcile(shop.app, "--repair")).stdout.endswith("\n1 republished\n")


async def test_rows_that_were_sent_to_another_broker_are_missing(tmp_path):
    shop = Service(tmp_path).handle("billing")
    await shop.start()
    await Service(tmp_path, broker=f"embedded:///{tmp_path}/laptop.db").handle("billing").send(["a"])

    assert (await run_reconcile(shop.app, "--strict")).exit_code == 1


async def test_strict_fails_if_no_row_was_kept(tmp_path):
    shop = Service(tmp_path).handle("billing")
    await shop.send(["a"])
    await sql(shop.database, "DELETE FROM reliamq_outbox_sent")

    done = await run_reconcile(shop.app, "--strict")

    assert (done.exit_code, "nothing was checked" in done.stderr) == (3, True)


async def test_a_repair_fails_if_the_loss_includes_the_records_of_the_group(tmp_path):
    billing = Service(tmp_path, "billing").handle("billing")
    shop = Service(tmp_path, services={"billing": {"database": billing.database}})
    await billing.start()
    await shop.send(["a"])
    await billing.work()
    await sql(billing.database, "DELETE FROM reliamq_processed", "DELETE FROM reliamq_history_group")
    await billing.start()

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
