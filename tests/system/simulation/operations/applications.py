"""The code of the two services.

The shop publishes orders and refunds. In billing, the handler `charge` records a payment and adds a receipt, which the
shop's handler `track` records. Billing's second handler, `audit`, is the one that the operator may remove.
"""

import random
from dataclasses import dataclass

import anyio
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Delivery, Reliamq, Settings, outbox

SHOP = "shop"
BILLING = "billing"
CHARGE = "charge"
TRACK = "track"
AUDIT = "audit"
PUBLISHED_TOPIC = {SHOP: "orders", BILLING: "receipts"}
CUSTOMERS = 11
HANDLER_ERROR_RATE = 0.03
INSERT_EFFECT = text("INSERT INTO effects (handler, number, payment) VALUES (:handler, :number, :payment)")


class Order(BaseModel):
    number: int


class Refund(BaseModel):
    number: int


class Receipt(BaseModel):
    number: int
    payment: int | None


@dataclass(frozen=True)
class Release:
    """The code and the settings of a service. A rollback reverts both.

    Attributes:
        group: The group of `charge` or `track`. It starts with the handler's name.
        listed_groups: The `groups=` of the topic that the service publishes.
        sends_payment_id: Receipts contain a primary key, so they diverge after a restore.
    """

    group: str
    broker: str
    previous_broker: str | None = None
    partitions: int = 2
    listed_groups: tuple[str, ...] = ()
    handles_refunds: bool = False
    has_audit: bool = False
    sends_payment_id: bool = False

    @property
    def groups(self) -> tuple[str, ...]:
        return (self.group, AUDIT) if self.has_audit else (self.group,)

    @property
    def brokers(self) -> set[str]:
        return set(filter(None, (self.broker, self.previous_broker)))

    def __str__(self) -> str:
        return ", ".join(f"{name}={value}" for name, value in vars(self).items() if value)


def create_app(service: str, release: Release, settings: Settings) -> Reliamq:
    app = Reliamq(settings)
    options = {"key": _customer_of, "partitions": release.partitions, "groups": release.listed_groups}
    if service == SHOP:
        _declare_shop(app, release, options)
    else:
        _declare_billing(app, release, options)
    return app


def _declare_shop(app: Reliamq, release: Release, publishing: dict) -> None:
    app.topic("orders", Order, Refund, **publishing)
    receipts = app.topic("receipts", Receipt)

    @app.handler(receipts, group=release.group, effects="transaction")
    async def track(receipt: Receipt, session: AsyncSession, delivery: Delivery) -> None:
        await _record_effect(session, delivery, TRACK, receipt.number, receipt.payment)


def _declare_billing(app: Reliamq, release: Release, publishing: dict) -> None:
    orders = app.topic("orders", Order, Refund)
    receipts = app.topic("receipts", Receipt, **publishing)
    handled = Order | Refund if release.handles_refunds else Order

    @app.handler(orders, group=release.group, effects="transaction")
    async def charge(event: handled, session: AsyncSession, delivery: Delivery) -> None:
        payment = await _record_effect(session, delivery, CHARGE, event.number)
        receipt = Receipt(number=event.number, payment=payment if release.sends_payment_id else None)
        outbox.add(session, receipts, receipt)

    if release.has_audit:

        @app.handler(orders, group=AUDIT, effects="transaction")
        async def audit(order: Order, session: AsyncSession, delivery: Delivery) -> None:
            await _record_effect(session, delivery, AUDIT, order.number)


def _customer_of(event: Order | Refund | Receipt) -> int:
    return event.number % CUSTOMERS


async def _record_effect(
    session: AsyncSession, delivery: Delivery, handler: str, number: int, payment: int | None = None
) -> int:
    result = await session.execute(INSERT_EFFECT, {"handler": handler, "number": number, "payment": payment})
    await anyio.sleep(random.uniform(0, 0.03))
    if delivery.attempt == 1 and random.random() < HANDLER_ERROR_RATE:
        raise RuntimeError("a transient error")
    return result.lastrowid
