"""A slow or unavailable store delays only the messages that need it, and uses up no attempt."""

import asyncio
from datetime import timedelta

import anyio
import pytest

from reliamq import Rejected
from tests.core.claim_check.support import Billing, invoice
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

OVERLOADED = (503, "<Code>SlowDown</Code>")


@pytest.mark.full
async def test_an_upload_that_outlasts_the_lease_runs_once_and_blocks_no_other_topic(tmp_path, stub):
    billing = Billing(
        tmp_path, stub.settings, relay={"poll": "10ms", "attempts": 1, "lease": "2s", "batch_bytes": 2000}
    )
    stub.accepts_uploads.clear()

    async with billing.app, billing.running():
        await billing.add(invoice(1), invoice(2, size=10))
        await eventually(lambda: stub.count("PUT"))
        await billing.add_note(3)
        await eventually(lambda: billing.noted)
        await anyio.sleep(2)
        assert billing.handled == []

        stub.accepts_uploads.set()
        await eventually(lambda: len(billing.handled) == 2)

    assert [message.number for message in billing.handled] == [1, 2]
    assert stub.count("PUT") == 1


async def test_the_relay_counts_no_attempt_and_holds_back_only_the_key(tmp_path, stub):
    billing = Billing(tmp_path, stub.settings)
    async with billing.app, billing.app.outbox_store() as store:
        stub.error = OVERLOADED
        await billing.add(invoice(1), invoice(2, size=10), invoice(3, size=10, account="bob"))

        async with billing.running():
            await eventually(lambda: billing.handled and stub.count("PUT") > 2)
            status = await store.status()
            assert (status.parked, status.retrying) == (0, 0)

            stub.error = None
            await eventually(lambda: len(billing.handled) == 3)

    assert [message.number for message in billing.handled] == [3, 1, 2]


@pytest.mark.full
async def test_a_relay_stops_during_an_upload_and_keeps_the_row(tmp_path, stub):
    billing = Billing(tmp_path, stub.settings)
    stub.accepts_uploads.clear()

    async with billing.app, billing.app.outbox_store() as store:
        await billing.add(invoice(1))
        async with billing.running(worker=False):
            await eventually(lambda: stub.count("PUT"))

        assert (await store.status()).waiting == 1


@pytest.mark.full
@pytest.mark.parametrize("fault", ["error", "no response"])
async def test_direct_publishing_is_certainly_rejected_at_the_deadline(tmp_path, stub, fault):
    billing = Billing(tmp_path, stub.settings)
    async with billing.app, billing.running(relay=False):
        if fault == "error":
            stub.error = OVERLOADED
        else:
            stub.accepts_uploads.clear()

        with pytest.raises(Rejected, match=r"upload.*the message was not sent"):
            await billing.invoices.publish(invoice(1), deadline=timedelta(seconds=0.3))

        stub.error = None
        stub.accepts_uploads.set()
        await billing.invoices.publish(invoice(2))
        await eventually(lambda: billing.handled)

    assert billing.handled == [invoice(2)]


@pytest.mark.full
async def test_direct_publishing_retries_and_holds_back_only_the_key(tmp_path, stub):
    billing = Billing(tmp_path, stub.settings, publisher={"in_flight": 1})
    async with billing.app, billing.running(relay=False):
        stub.error = OVERLOADED
        invoices = [invoice(1), invoice(2, size=10), invoice(3, size=10)]
        calls = [asyncio.create_task(billing.invoices.publish(message)) for message in invoices]
        await eventually(lambda: stub.count("PUT") > 2)
        calls.pop(1).cancel()

        await billing.invoices.publish(invoice(4, size=10, account="bob"))
        await billing.notes.publish(invoice(5))
        await eventually(lambda: billing.handled)

        stub.error = None
        await asyncio.gather(*calls)
        await eventually(lambda: len(billing.handled) == 3)

    assert [message.number for message in billing.handled] == [4, 1, 3]


@pytest.mark.full
async def test_closing_waits_for_an_upload(tmp_path, stub):
    billing = Billing(tmp_path, stub.settings, publisher={"close_deadline": TIMEOUT_SECONDS})
    stub.accepts_uploads.clear()

    async with billing.app:
        call = asyncio.create_task(billing.invoices.publish(invoice(1), id="first"))
        await eventually(lambda: stub.count("PUT"))
        asyncio.get_running_loop().call_later(0.1, stub.accepts_uploads.set)

    assert (await call).message_id == "first"


@pytest.mark.full
async def test_closing_rejects_and_names_an_upload_that_does_not_finish(tmp_path, stub, caplog):
    billing = Billing(tmp_path, stub.settings, publisher={"close_deadline": "50ms"})
    stub.accepts_uploads.clear()

    async with billing.app:
        call = asyncio.create_task(billing.invoices.publish(invoice(1), id="first"))
        await eventually(lambda: stub.count("PUT"))

    with pytest.raises(Rejected, match="closed before the body was uploaded"):
        await call
    assert "waiting for the object store: first" in caplog.text
