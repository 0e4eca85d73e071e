"""Every way of publishing uploads a large body, and the size limits apply to the reference."""

import asyncio
import subprocess
import sys
from dataclasses import replace
from datetime import timedelta
from hashlib import sha256

import anyio
import pytest
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.orm import Session

from reliamq import Batch, Delivery, Reliamq, Settings, Tenant, TooLarge, outbox
from reliamq.claim_check import ClaimCheck
from reliamq.operations.bodies import show_body_offline
from reliamq.operations.failures import ParkedMessages
from reliamq.spi import Undecodable
from reliamq.testing import run
from tests.core.claim_check.support import LARGE, THRESHOLD, Billing, Invoice, invoice, objects_in
from tests.support.outbox import database as database
from tests.support.tenants import sql
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


async def test_the_relay_uploads_only_committed_large_bodies(billing, bodies):
    async with billing.app:
        async with billing.app.transaction() as session:
            outbox.add(session, billing.invoices, invoice(0))
            await session.flush()
            await session.rollback()
        await billing.add(invoice(1), invoice(2, size=10), invoice(3), headers={"origin": "shop"})
        assert objects_in(bodies) == []

        async with billing.running():
            await eventually(lambda: len(billing.handled) == 3)

    assert billing.handled == [invoice(1), invoice(2, size=10), invoice(3)]
    stored = [invoice(number).model_dump_json().encode() for number in (1, 3)]
    expected = {bodies / "invoices" / sha256(body).hexdigest(): body for body in stored}
    assert {path: path.read_bytes() for path in objects_in(bodies)} == expected

    message = billing.deliveries[0].message
    assert (message.body, message.content_type, message.headers) == (stored[0], "application/json", {"origin": "shop"})


@pytest.mark.full
async def test_a_body_of_exactly_the_threshold_travels_through_the_broker(billing, bodies):
    padding = THRESHOLD - len(invoice(0, size=0).model_dump_json())
    async with billing.app:
        await billing.invoices.publish(invoice(0, size=padding))
        assert objects_in(bodies) == []
        await billing.invoices.publish(invoice(0, size=padding + 1))
        assert len(objects_in(bodies)) == 1


async def test_concurrent_calls_with_one_key_are_stored_in_call_order(billing):
    invoices = [invoice(number, size=(LARGE, 10, 10)[number % 3]) for number in range(12)]
    async with billing.app, billing.running(relay=False):
        await asyncio.gather(*map(billing.invoices.publish, invoices))
        await eventually(lambda: len(billing.handled) == 12)

    assert billing.handled == invoices


@pytest.mark.full
async def test_another_event_loop_can_publish(billing):
    async with billing.app, billing.running(relay=False):
        await anyio.to_thread.run_sync(asyncio.run, billing.invoices.publish(invoice(1)))
        await eventually(lambda: billing.handled == [invoice(1)])


@pytest.mark.full
async def test_a_replayed_dead_letter_keeps_its_reference(billing, bodies):
    billing.fails = True
    async with billing.app, billing.running():
        await billing.add(invoice(1))
        (letter,) = await billing.wait_for_dead_letters()
        (stored,) = objects_in(bodies)
        written = stored.stat().st_ino

        billing.fails = False
        await billing.replay()
        await eventually(lambda: billing.handled == [invoice(1)])

    size = stored.stat().st_size
    assert letter.message.body == f"sha256={stored.name} size={size} content-type=application/json".encode()
    assert letter.message.content_type == "application/vnd.reliamq.claim-check"
    assert [path.stat().st_ino for path in objects_in(bodies)] == [written]
    with pytest.raises(Undecodable, match="its body is in the object store"):
        billing.invoices.decode(letter.message)


@pytest.mark.full
async def test_an_outbox_replay_uploads_again(tmp_path, bodies):
    billing = Billing(tmp_path, {"url": bodies}, outbox={"keep": "1h"})
    async with billing.app, billing.running(worker=False), billing.app.outbox_store() as store:
        await billing.add(invoice(1))
        await eventually(lambda: sql(billing.app.settings.database, "SELECT 1 FROM reliamq_outbox_sent"))
        (stored,) = objects_in(bodies)
        stored.unlink()

        assert await store.replay(since=timedelta(hours=1)) == 1
        await eventually(stored.exists)


@pytest.mark.full
@pytest.mark.usefixtures("_unhurried_history")
async def test_a_repair_uploads_again(tmp_path, bodies):
    billing = Billing(tmp_path, {"url": bodies}, outbox={"keep": "1h"})
    async with billing.app:
        await billing.add(invoice(1))
        await billing.relay_all()
    objects_in(bodies)[0].unlink()

    billing = Billing(tmp_path, {"url": bodies}, outbox={"keep": "1h"}, broker=f"embedded:///{tmp_path}/new.db")
    async with billing.app, billing.running(relay=False):
        await billing.app.reconcile(repair=True)
        await eventually(lambda: billing.handled == [invoice(1)])


async def test_a_body_over_the_maximum_is_refused_before_any_upload(tmp_path, bodies):
    billing = Billing(
        tmp_path, {"url": bodies}, claim_check=ClaimCheck(threshold_bytes=THRESHOLD, max_body_bytes=LARGE)
    )
    too_large = pytest.raises(TooLarge, match=f"over the claim check's max_body_bytes of {LARGE}")

    async with billing.app:
        with too_large:
            await billing.add(invoice(1))
        with too_large:
            await billing.invoices.publish(invoice(1))
        with too_large:
            await billing.app.publish(replace(billing.invoices.message(Invoice()), body=bytes(LARGE + 1)))

    assert objects_in(bodies) == []


@pytest.mark.full
async def test_headers_still_count_toward_the_limit_of_the_topic(billing):
    async with billing.app:
        with pytest.raises(TooLarge, match=r"4\d\d\d bytes are over the topic's limit of 4000"):
            await billing.add(invoice(1), headers={"note": "x" * 4000})


@pytest.mark.parametrize("url", ["nats://127.0.0.1:1", "kafka://127.0.0.1:1"], ids=["first", "second"])
def test_the_limits_of_the_broker_apply_to_the_reference(tmp_path, bodies, url):
    billing = Billing(tmp_path, {"url": bodies}, broker=url)  # never opened
    with Session(create_engine("sqlite://", poolclass=NullPool)) as session:
        outbox.add(session, billing.invoices, invoice(1, size=3_000_000))
        assert len(session.new) == 1


@pytest.mark.full
async def test_a_relay_without_the_claim_check_parks_an_oversized_message(tmp_path, bodies, billing):
    async with billing.app:
        await billing.add(invoice(1), invoice(2, size=2000, account="bob"))

    plain = Billing(tmp_path, {}, claim_check=None)
    async with plain.app, plain.app.outbox_store() as store:
        await plain.relay_all()
        assert await store.requeue(None) == 1

    async with billing.app, billing.running():
        await eventually(lambda: len(billing.handled) == 2)


@pytest.mark.full
async def test_a_list_of_parked_rows_does_not_load_large_bodies(tmp_path, bodies, database):
    billing = Billing(tmp_path, {"url": bodies}, database=database)
    large = invoice(1, size=300_000)
    async with billing.app, billing.app.transaction() as session:
        outbox.add(session, billing.invoices, large, id="large")
        outbox.add(session, billing.invoices, invoice(2), id="small")
        outbox.add(session, billing.notes, large, id="note")
        await session.flush()
        await session.execute(text("UPDATE reliamq_outbox SET parked_at = 1"))

    parked = ParkedMessages(billing.app)
    omitted, small, note = [found.row.message for found in await parked.oldest(10)]
    (complete,) = await parked.find("large")

    assert (omitted.id, len(omitted.body)) == ("large", 0)
    assert "too large for a list" in show_body_offline(omitted, billing.invoices).note
    assert (billing.invoices.decode(small), billing.notes.decode(note)) == (invoice(2), large)
    assert billing.invoices.decode(complete.row.message) == large
    assert await parked.requeue([omitted]) == 1


@pytest.mark.full
async def test_each_of_several_brokers_gets_references(tmp_path, bodies):
    billing = Billing(tmp_path, {"url": bodies}, brokers={"second": f"embedded:///{tmp_path}/second.db"})
    scans = billing.app.topic("scans", Invoice, broker="second", claim_check=ClaimCheck())
    scanned = []

    @billing.app.handler(scans, group="scans", effects="repeatable")
    async def scan(received: Invoice) -> None:
        scanned.append(received.number)

    async with billing.app, billing.running():
        await billing.add(invoice(1))
        await scans.publish(invoice(2, size=2_000_000))
        async with billing.app.transaction() as session:
            outbox.add(session, scans, invoice(3, size=2_000_000))
        await eventually(lambda: billing.handled and sorted(scanned) == [2, 3])

    assert [path.parent.name for path in objects_in(bodies)] == ["invoices", "scans", "scans"]


@pytest.mark.full
async def test_each_tenant_has_its_own_folder(tmp_path, bodies):
    tenants = [Tenant(name, database=f"sqlite:///{tmp_path}/{index}.db") for index, name in enumerate(["..", "acme"])]
    settings = Settings(broker=f"embedded:///{tmp_path}/broker.db", object_store={"url": bodies})
    app = Reliamq(settings, tenants=lambda: tenants)
    invoices = app.topic("invoices", Invoice, claim_check=ClaimCheck(threshold_bytes=THRESHOLD), max_message_bytes=4000)
    handled = []

    @app.handler(invoices, group="archive", effects="transaction")
    async def archive(received: Invoice, tenant: Tenant) -> None:
        handled.append((tenant.name, received))

    stop = anyio.Event()
    async with app, anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_relay, stop)
        tasks.start_soon(app.run_worker, stop)
        async with app.transaction(tenant="..") as session:
            outbox.add(session, invoices, invoice(1))
        await invoices.publish(invoice(1), tenant="acme")
        await eventually(lambda: len(handled) == 2)
        stop.set()

    assert dict(handled) == {"..": invoice(1), "acme": invoice(1)}
    folders = [path.parent.relative_to(bodies).as_posix() for path in objects_in(bodies)]
    assert folders == ["invoices/tenant-..", "invoices/tenant-acme"]


@pytest.mark.full
async def test_the_harness_has_a_store_of_its_own_and_delays_large_messages(tmp_path, stub):
    billing = Billing(tmp_path, stub.settings)
    async with run(billing.app) as stage:
        await billing.add(invoice(1), delay=timedelta(hours=2))
        await billing.invoices.publish(invoice(2), delay=timedelta(hours=1))
        await billing.add(invoice(3))
        await stage.settled()
        assert billing.handled == [invoice(3)]

        await stage.advance(hours=2)
        assert billing.handled == [invoice(3), invoice(2), invoice(1)]
        assert stage.published(billing.invoices) == [invoice(2), invoice(3), invoice(1)]

    assert stub.requests == []


@pytest.mark.full
async def test_applications_in_one_harness_share_the_store_and_pass_on_correlation_ids():
    producer = Reliamq(Settings())
    consumer = Reliamq(Settings())
    sent = producer.topic("invoices", Invoice, claim_check=ClaimCheck())
    received = consumer.topic("invoices", Invoice, claim_check=ClaimCheck())
    copies = consumer.topic("copies", Invoice, claim_check=ClaimCheck())
    seen = []

    @consumer.handler(received, group="copier", effects="transaction")
    async def copy(original: Invoice) -> None:
        await copies.publish(original)

    @consumer.handler(copies, group="archive", effects="transaction", batch=Batch())
    async def archive(batch: list[Invoice], deliveries: list[Delivery]) -> None:
        seen.extend(
            (len(message.document), delivery.message.correlation_id)
            for message, delivery in zip(batch, deliveries, strict=True)
        )

    async with run(producer) as stage:
        await stage.add(consumer)
        await sent.publish(invoice(1, size=2_000_000), correlation_id="order-7")
        await stage.settled()

    assert seen == [(2_000_000, "order-7")]


@pytest.mark.full
def test_an_application_without_a_claim_check_does_not_import_obstore():
    program = """
import asyncio, sys
from reliamq import Reliamq, Settings

async def main():
    async with Reliamq(Settings(broker="memory://imports")):
        assert "obstore" not in sys.modules

asyncio.run(main())

sys.modules["obstore"] = None
import reliamq.claim_check
"""
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS
    )
    assert done.stderr.rstrip().endswith("pip install 'reliamq[claim-check]'"), done.stderr
