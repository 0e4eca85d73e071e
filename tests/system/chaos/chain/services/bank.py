"""The last service: books invoices, charges cards at the payment provider, and pays the shop."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import IdempotencyKey, Reliamq, outbox
from tests.system.chaos.chain.services.shared import Charge, Closed, InvoiceIssued, Paid, order_of, record


@asynccontextmanager
async def open_client() -> AsyncIterator[httpx.AsyncClient]:
    async with httpx.AsyncClient(base_url=os.environ["PROVIDER_URL"], timeout=10) as client:
        yield client


app = Reliamq()
app.provide(httpx.AsyncClient, open_client)
invoices = app.topic("invoices", InvoiceIssued, key=order_of)
charges = app.topic("charges", Charge, key=order_of)
closings = app.topic("closings", Closed, key=order_of)
payments = app.topic("payments", Paid, key=order_of, groups=["saga.checkout"])


@app.handler(invoices, group="ledger", effects="transaction")
async def book(invoice: InvoiceIssued, session: AsyncSession) -> None:
    await record(session, "booking", invoice.order)


async def charge_card(charge: Charge, client: httpx.AsyncClient, key: IdempotencyKey) -> Paid:
    response = await client.post("/charges", json=charge.model_dump(), headers={"Idempotency-Key": key})
    response.raise_for_status()
    return Paid(order=charge.order, reference=response.text)


@app.handler(charges, group="cards", effects="transaction", call=charge_card)
async def store_payment(charge: Charge, paid: Paid, session: AsyncSession) -> None:
    await record(session, "payment", charge.order)
    outbox.add(session, payments, paid)


@app.handler(closings, group="payouts", effects="transaction")
async def pay_out(closed: Closed, session: AsyncSession) -> None:
    await record(session, "refund" if closed.is_cancelled else "payout", closed.order)
