"""A message that was discarded as a duplicate, although it differs, is listed until an operator has reviewed it."""

import json
import re
import shlex
import warnings

import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, Tenant, outbox
from reliamq.database import open_engine
from reliamq.history.reconciliation.continuous import rounds
from reliamq.history.reconciliation.status import status_gauges
from reliamq.telemetry import names
from reliamq.testing import run
from tests.core.derived_ids.test_restore import copy_database
from tests.core.history.reconciling import Order, Service, next_status, run_reconcile, shop_in
from tests.core.history.test_retention import DAY, expire
from tests.support.databases import KINDS, database_url
from tests.support.tenants import sql

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("_unhurried_history")]
FIRST, SECOND = (f"01900000-0000-8000-8000-00000000000{number}" for number in range(2))


class Charge(BaseModel):
    customer: int


@pytest.fixture
def url(request, tmp_path):
    return database_url(request, request.param, tmp_path)


def review_options(listing):
    (options,) = re.findall("reliamq reconcile checked:app (.*--mark-reviewed.*)", listing.stdout)
    return shlex.split(options)


async def send_two_versions(shop, ids, tenant=None):
    await shop.send(ids, tenant=tenant)
    await shop.send(ids, Order(account="eve"), tenant=tenant)


async def test_follow_ups_whose_ids_have_shifted_fail_a_strict_check_until_they_are_reviewed(tmp_path):
    """I7."""
    bank = Service(tmp_path, "bank", groups=["billing"])
    billing = Service(tmp_path, "billing", services={"bank": {"database": bank.database}})
    shop = Service(tmp_path, groups=["billing"], services={"billing": {"database": billing.database}})
    charges = billing.app.topic("charges", Charge)
    customers = [2, 3, 4, 5]

    @billing.app.handler(billing.orders, group="billing", effects="transaction")
    async def bill(order: Order, session: AsyncSession) -> None:
        for customer in customers:
            outbox.add(session, charges, Charge(customer=customer))

    @bank.app.handler(bank.app.topic("charges", Charge), group="ledger", effects="transaction")
    async def book(charge: Charge, session: AsyncSession) -> None:
        bank.effects.append(charge.customer)

    async def work():
        await billing.work()
        await billing.send([])
        await bank.work()

    await bank.start()
    await billing.start()
    copy_database(tmp_path / "billing.db", tmp_path / "backup.db")
    await shop.send([None])
    await work()

    copy_database(tmp_path / "backup.db", tmp_path / "billing.db")
    customers.insert(0, 1)
    repair = await run_reconcile(shop.app, "--repair")
    await work()
    listing = await run_reconcile(billing.app, "--strict")

    assert sorted(bank.effects) == [2, 3, 4, 5, 5]
    assert listing.exit_code == 3, listing.stdout
    assert "5 sent = 1 handled + 4 diverged" in listing.stdout
    assert "ids depend on their order" in repair.stderr
    ids = await sql(billing.database, "SELECT message_id FROM reliamq_outbox_sent ORDER BY position")
    assert re.findall("  diverged: (.*)", listing.stdout) == ids[:4]

    await run_reconcile(billing.app, *review_options(listing))
    after = await run_reconcile(billing.app, "--strict")
    assert after.exit_code == 0
    assert "5 sent = 1 handled + 4 reviewed" in after.stdout


@pytest.mark.full
@pytest.mark.parametrize("url", KINDS, indirect=True)
async def test_a_review_covers_neither_another_group_nor_a_later_copy(tmp_path, url):
    shop = Service(tmp_path, database=url).handle("billing").handle("mail")
    await send_two_versions(shop, [FIRST, "chosen"])
    await shop.work()
    billing, _ = (await shop.app.reconcile()).groups

    await run_reconcile(shop.app, *shlex.split(billing.review_command)[2:])
    for message in (await shop.app.history("chosen")).messages:
        assert [outcome.state for outcome in message.groups] == ["handled", "unknown"]

    await shop.send([FIRST], Order(account="bob"))
    await shop.work()
    result = json.loads((await run_reconcile(shop.app, "--json")).stdout)
    assert [(group["diverged"], group["reviewed"]) for group in result["groups"]] == [(1, 4), (5, 0)]
    assert (result["diverged"], result["groups"][0]["diverged_ids"]) == (6, [FIRST])


@pytest.mark.full
async def test_a_review_is_refused_if_the_list_has_grown(tmp_path):
    shop = Service(tmp_path).handle("billing")
    await send_two_versions(shop, [FIRST, SECOND])
    await shop.work()
    await sql(shop.database, f"UPDATE reliamq_processed SET topic = 'later' WHERE message_id = '{SECOND}'")
    listing = await run_reconcile(shop.app)
    await sql(shop.database, "UPDATE reliamq_processed SET topic = 'orders'")

    refused = await run_reconcile(shop.app, *review_options(listing))

    assert (refused.exit_code, "nothing was marked" in refused.stderr) == (2, True)
    assert (await shop.app.reconcile()).diverged == 4


@pytest.mark.full
async def test_the_sent_rows_are_held_until_the_review(tmp_path):
    shop = Service(tmp_path).handle("billing")
    await send_two_versions(shop, [FIRST])
    await shop.send(["handled"])
    await shop.work()
    await shop.age(2 * DAY)
    assert await expire(shop, "handled") == {FIRST}

    await run_reconcile(shop.app, *review_options(await run_reconcile(shop.app, "--since", "all")))
    assert await expire(shop, FIRST) == set()


@pytest.mark.full
async def test_each_tenant_is_reviewed_separately(tmp_path):
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{name}.db") for name in ("north", "south")]
    shop = Service(tmp_path, tenants=lambda: tenants).handle("billing")
    for name in ("north", "south"):
        await send_two_versions(shop, [FIRST], name)
    await shop.work()

    await run_reconcile(shop.app, *review_options(await run_reconcile(shop.app, "--tenant", "north")))

    assert [totals.diverged_ids for totals in (await shop.app.reconcile()).groups] == [(), (FIRST, FIRST)]


@pytest.mark.full
async def test_continuous_reconciliation_counts_them_until_the_review(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(rounds, "DELAY_SECONDS", 0.0)
    monkeypatch.setattr(rounds, "OVERHEAD_ROWS", 0)
    sender = Service(tmp_path).handle("billing")
    await send_two_versions(sender, [FIRST])
    await sender.work()
    shop = shop_in(tmp_path).handle("billing")

    assert (await next_status(shop)).diverged == 2
    async with open_engine(shop.database) as engine:
        assert (names.DIVERGED, (), 2) in await status_gauges(shop.app.settings.tables).read(engine)
    assert "2 sent messages of one time range have diverged" in caplog.text
    with monkeypatch.context() as patch:  # a round that has no budget to check them again
        patch.setattr(rounds, "UNKNOWN", rounds.Budget("unknown", "unknown", 0, 0))
        assert (await next_status(shop)).diverged == 2

    await run_reconcile(shop.app, *review_options(await run_reconcile(shop.app)))
    status = await next_status(shop)
    assert (status.diverged, status.unknown) == (0, 0)


@pytest.mark.full
@pytest.mark.parametrize("remedy", [None, "key", "id"])
async def test_the_first_run_in_the_harness_asks_for_a_key_or_an_id(remedy, caplog):
    app = Reliamq()
    orders = app.topic("orders", Order)
    charges = app.topic("charges", Charge, key=(lambda charge: charge.customer) if remedy == "key" else None)
    booked = []

    @app.handler(orders, group="billing", effects="transaction")
    async def bill(order: Order, session: AsyncSession) -> None:
        for customer in range(3):
            outbox.add(session, charges, Charge(customer=customer), id=str(customer) if remedy == "id" else None)

    @app.handler(charges, group="ledger", effects="transaction")
    async def book(charge: Charge, session: AsyncSession) -> None:
        booked.append(charge)

    with warnings.catch_warnings(record=True, action="error") as shown:
        async with run(app) as stage:
            await stage.publish(orders, Order())
            await stage.advance(seconds=1)

    assert len(booked) == 3
    assert len(shown) == caplog.text.count("bill sends several messages") == (0 if remedy else 1)
