"""A different message with a known id is reported, and a true duplicate is not."""

import logging
import uuid
from typing import Any

import asyncpg
import psycopg
import pytest
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Batch, Tenant
from reliamq.claim_check import ClaimCheck
from reliamq.encryption import Keyring
from tests.core.history.reconciling import Order, Service, counts_of, reasons_of
from tests.support.databases import database_url
from tests.support.tenants import sql

pytestmark = pytest.mark.anyio

DROP_COLUMN = "ALTER TABLE reliamq_processed DROP COLUMN fingerprint"
POSTGRESQL = pytest.mark.full("postgresql")
MYSQL = [pytest.mark.full("mysql"), pytest.mark.xdist_group("mysql")]
INBOXES = [
    pytest.param("sqlite", AsyncSession, marks=pytest.mark.full),
    pytest.param("sqlite", Session, marks=pytest.mark.full),
    pytest.param("psycopg", AsyncSession, marks=POSTGRESQL),
    pytest.param("asyncpg", AsyncSession, marks=POSTGRESQL),
    pytest.param("psycopg", psycopg.Connection, marks=POSTGRESQL),
    pytest.param("asyncpg", asyncpg.Connection, marks=POSTGRESQL),
    pytest.param("aiomysql", AsyncSession, marks=MYSQL),
]


def logged(caplog, text, level=logging.ERROR):
    return [record.getMessage() for record in caplog.records if record.levelno == level and text in record.getMessage()]


def handle_lists(service, connection_class):
    def handle(orders: list[Order], connection: connection_class) -> None:
        service.effects += orders

    async def handle_async(orders: list[Order], connection: connection_class) -> None:
        service.effects += orders

    function = handle if connection_class in (Session, psycopg.Connection) else handle_async
    service.app.handler(service.orders, group="billing", effects="transaction", batch=Batch(10))(function)
    return service


async def repeat_one_id_and_reuse_two(shop, caplog, tenant=None):
    await shop.send(["same", "first", "second"], tenant=tenant)
    await shop.work()
    shop.wipe()  # so that the inbox sees the duplicate too

    await shop.send(["first", "second"], Order(account="eve"), tenant=tenant)
    await shop.send(["same"], tenant=tenant)
    await shop.work()

    first, second = logged(caplog, "its id is reused")
    assert "first was not applied" in first
    assert "second was not applied" in second
    assert len(shop.effects) == 3
    result = await shop.app.reconcile()
    assert counts_of(result, tenant=tenant) == {"handled": 2, "unknown": 4}
    assert [set(totals.diverged_ids) for totals in result.groups] == [{"first", "second"}]


async def test_new_orders_with_the_ids_of_lost_ones_do_not_count_as_handled(tmp_path, caplog):
    billing = Service(tmp_path, "billing").handle("billing")
    shop = Service(tmp_path, services={"billing": {"database": billing.database}})
    await billing.start()
    await shop.send(["order-1", "order-2"])
    await billing.work()
    await billing.age(60)
    await sql(shop.database, "DELETE FROM reliamq_outbox_sent")  # as a restore does, which also resets the sequence

    await shop.send(["order-1", "order-2", "order-3"], Order(account="eve"))
    in_backlog = await shop.counts()
    await billing.work()

    result = await shop.app.reconcile()
    assert counts_of(result) == {"handled": 1, "unknown": 2}
    assert in_backlog == {"pending": 3}
    assert "publish it again with a new id" in reasons_of(result)
    assert len(logged(caplog, "publish it again with a new id")) == 2
    assert len(billing.effects) == 3

    (message,) = (await shop.app.history("order-1")).messages
    assert [outcome.state for outcome in message.groups] == ["unknown"]


@pytest.mark.full
async def test_an_id_that_is_reused_within_a_backlog_is_reported(tmp_path, caplog):
    shop = Service(tmp_path).handle("billing")
    await shop.send(["order-1"])
    await shop.send(["order-1"], Order(account="eve"))
    await shop.work()

    assert len(logged(caplog, "its id is reused")) == len(shop.effects) == 1


@pytest.mark.full
@pytest.mark.parametrize(("topic", "errors"), [({}, 1), ({"encryption": Keyring({"a": b"k" * 32})}, 0)])
async def test_the_embedded_broker_stores_a_directly_published_id_once(topic, errors, tmp_path, caplog):
    shop = Service(tmp_path, groups=["billing"], topic=topic)
    async with shop.app:
        confirmations = [await shop.orders.publish(Order(account=name), id="1") for name in ("ada", "ada", "eve")]

    assert [confirmation.duplicate for confirmation in confirmations] == [False, True, True]
    assert len(logged(caplog, "its id is reused")) == errors


@pytest.mark.parametrize(("driver", "connection_class"), INBOXES)
async def test_every_inbox_compares_the_messages_of_a_batch(driver, connection_class, request, tmp_path, caplog):
    shop = Service(tmp_path, database=database_url(request, driver, tmp_path))
    await repeat_one_id_and_reuse_two(handle_lists(shop, connection_class), caplog)


async def call_provider(order: Order) -> None:
    pass


@pytest.mark.full
@pytest.mark.parametrize("tenant", [None, "north"])
@pytest.mark.parametrize("options", [{"effects": "lease"}, {"call": call_provider}], ids=["lease", "call"])
async def test_leases_and_calls_compare_messages(options, tenant, tmp_path, caplog):
    tenants = tenant and (lambda: [Tenant(tenant, database=f"sqlite:///{tmp_path}/north.db")])
    await repeat_one_id_and_reuse_two(Service(tmp_path, tenants=tenants).handle("billing", **options), caplog, tenant)


@pytest.mark.full
async def test_neither_encryption_nor_a_claim_check_nor_an_upcast_makes_a_duplicate_differ(tmp_path, caplog):
    topic = {"encryption": Keyring({"a": b"k" * 32}), "claim_check": ClaimCheck(threshold_bytes=0)}
    (tmp_path / "objects").mkdir()
    shop = Service(tmp_path, topic=topic, object_store={"url": f"file://{tmp_path}/objects"})

    @shop.orders.upcast("Order")
    def change(body: dict[str, Any]) -> dict[str, Any]:
        return {"account": str(uuid.uuid4())}

    await repeat_one_id_and_reuse_two(shop.handle("billing"), caplog)


@pytest.mark.full
async def test_the_first_version_of_a_message_with_a_derived_id_stands(tmp_path, caplog):
    ids = [f"01900000-0000-8000-8000-00000000000{number}" for number in range(2)]
    shop = Service(tmp_path).handle("billing")
    await shop.send(ids)
    await shop.send(ids, Order(account="eve"))
    await shop.work()

    result = await shop.app.reconcile()
    assert counts_of(result) == {"unknown": 4}
    assert result.diverged == 4
    assert len(logged(caplog, "the first version stands", logging.WARNING)) == 1
    assert logged(caplog, "") == []


@pytest.mark.parametrize(("driver", "connection_class"), INBOXES)
async def test_an_inbox_without_the_column_works_and_names_the_statement_that_adds_it(
    driver, connection_class, request, tmp_path, caplog
):
    shop = handle_lists(Service(tmp_path, database=database_url(request, driver, tmp_path)), connection_class)
    await shop.start()
    await sql(shop.database, DROP_COLUMN)
    await shop.send(["old-1", "old-2"])
    await shop.work()

    assert len(shop.effects) == 2
    (warning,) = logged(caplog, "the check for reused message ids is off", logging.WARNING)

    await sql(shop.database, warning.rpartition(": ")[2])
    await shop.send(["old-1", "new"], Order(account="eve"))
    await shop.send(["new"], Order(account="bob"))
    await shop.work()

    (error,) = logged(caplog, "")
    assert "message new was not applied" in error
    assert len(shop.effects) == 3
