"""The payment service: calls the provider, and then commits the result and its reply together."""

import os
from datetime import timedelta
from pathlib import Path

from messages import Charge, Declined, Paid, Refund
from provider import CardDeclined, Provider
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from reliamq import Backoff, IdempotencyKey, Reliamq, Settings, outbox


class Base(DeclarativeBase):
    """The payment service's tables."""


class Payment(Base):
    __tablename__ = "payments"

    charge: Mapped[str] = mapped_column(primary_key=True)
    order_id: Mapped[int]
    is_refunded: Mapped[bool] = mapped_column(default=False)


app = Reliamq(Settings(database=os.environ.get("PAYMENTS_DATABASE", "sqlite:///payments.db")))
app.provide(Provider, Provider(Path("provider.db")))
charges = app.topic("charges", Charge, Refund, key=lambda message: message.order)
replies = app.topic("payments", Paid, Declined, key=lambda message: message.order, groups=["saga.checkout"])

# A failed request may have charged the card, and only a retry finds out. These last about 3 hours.
retry = Backoff(attempts=30, first=timedelta(seconds=0.5))


def charge_card(command: Charge, provider: Provider, key: IdempotencyKey) -> Paid | Declined:
    try:
        charge = provider.charge(command.card, command.cents, reference=command.order, idempotency_key=key)
    except CardDeclined:
        return Declined(order=command.order)
    return Paid(order=command.order, charge=charge)


@app.handler(charges, group="payments", effects="transaction", call=charge_card, retry=retry)
async def store_charge(command: Charge, result: Paid | Declined, session: AsyncSession) -> None:
    if isinstance(result, Paid):
        session.add(Payment(charge=result.charge, order_id=command.order))
    outbox.add(session, replies, result)


def refund_card(command: Refund, provider: Provider, key: IdempotencyKey) -> None:
    provider.refund(command.charge, idempotency_key=key)


@app.handler(charges, group="payments", effects="transaction", call=refund_card, retry=retry)
async def store_refund(command: Refund, session: AsyncSession) -> None:
    payment = await session.get_one(Payment, command.charge)
    payment.is_refunded = True
