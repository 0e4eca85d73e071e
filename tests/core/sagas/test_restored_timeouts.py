"""A timeout that a lost step had cancelled waits for the repair."""

from datetime import timedelta

import anyio
import pytest
from pydantic import BaseModel

from reliamq import Saga, SagaContext
from reliamq.durability.checkpoints import CheckpointMonitor
from tests.core.checkpoints.test_relays import IS_CHECKPOINT, restorable_database
from tests.core.history.reconciling import Order, Refund, Service
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full]

MAKE_DUE = "UPDATE reliamq_outbox_later SET due_at = 0"
CHECKPOINT = f"SELECT max(token) FROM reliamq_lock WHERE {IS_CHECKPOINT}"


class Expired(BaseModel):
    pass


class State(BaseModel):
    pass


def create_service(folder, url):
    service = Service(folder, database=url)
    saga = Saga("returns", State)

    @saga.start(service.orders, id=lambda order: order.account)
    def start(order: Order, saga: SagaContext) -> State:
        saga.set_timeout(Expired(), timedelta(hours=1))
        return State()

    @saga.on(service.orders, id=lambda refund: refund.account)
    def refund(refund: Refund, state: State, saga: SagaContext) -> None:
        service.effects.append((saga.id, "refunded"))
        saga.complete()

    @saga.timeout
    def expire(timeout: Expired, state: State, saga: SagaContext) -> None:
        service.effects.append((saga.id, "expired"))
        saga.complete()

    service.app.include_saga(saga)
    return service


@pytest.mark.parametrize("is_restarted", [True, False], ids=["restarted", "running"])
async def test_overdue_timeouts_wait_for_the_repair_but_not_forever(is_restarted, tmp_path, caplog):
    database = restorable_database(tmp_path)
    service = create_service(tmp_path, database.url)
    await service.send(["order-1"], Order(account="ada"))
    await service.send(["order-2"], Order(account="bob"))
    await service.work()
    await service.send(["refund-1"], Refund(account="ada"))
    await sql(database.url, MAKE_DUE)
    database.snapshot()
    await service.work()

    async def restore():
        await anyio.to_thread.run_sync(database.restore)
        await service.send([])

    service = create_service(tmp_path, database.url)
    if is_restarted:
        await restore()
    (checkpoint,) = await sql(database.url, CHECKPOINT)

    async with service.running(service.app.run_worker):
        if not is_restarted:
            await eventually(lambda: sql(database.url, f"{CHECKPOINT} HAVING max(token) > {checkpoint}"))
            await restore()

        async with service.running(service.app.run_relay):
            await eventually(lambda: service.effects or "are held back for" in caplog.text)
            assert service.effects == []

    service = create_service(tmp_path, database.url)  # a process that has not noticed the loss itself
    async with service.running(service.app.run_worker), service.running(service.app.run_relay):
        await service.app.reconcile(repair=True)
        await service.orders.publish(Order(account="eve"))
        await eventually(lambda: sql(database.url, "SELECT 1 FROM reliamq_outbox_later"))
        await sql(database.url, MAKE_DUE)
        await eventually(lambda: len(service.effects) >= 2)
        assert sorted(service.effects) == [("ada", "refunded"), ("eve", "expired")]

        await sql(database.url, "UPDATE reliamq_lock SET token = token - 600000 WHERE name LIKE '%last-loss'")
        await eventually(lambda: ("bob", "expired") in service.effects)

    assert len(service.effects) == 3


async def test_a_timeout_that_is_set_between_a_restore_and_its_detection_is_not_held_back(
    tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr("reliamq.stores.lock_table.checkpoints.CLOCK_MARGIN_SECONDS", 0.0)
    database = restorable_database(tmp_path)
    service = create_service(tmp_path, database.url)
    await service.start()
    database.snapshot()
    await service.send(["order-1"], Order(account="ada"))
    await service.work()
    await anyio.to_thread.run_sync(database.restore)

    service = create_service(tmp_path, database.url)
    with monkeypatch.context() as undetected:
        undetected.setattr(CheckpointMonitor, "run", lambda monitor, **_: anyio.sleep_forever())
        await service.send(["order-2"], Order(account="eve"))
        await service.work()

    await sql(database.url, MAKE_DUE)
    async with service.running(service.app.run_worker), service.running(service.app.run_relay):
        await eventually(lambda: service.effects or "are held back for" in caplog.text)

    assert "the database has lost data" in caplog.text
    assert service.effects == [("eve", "expired")]
