"""The messages that the services exchange, and the table in which each records its effects."""

from datetime import datetime

import anyio
from pydantic import BaseModel
from sqlalchemy import text

WORK_SECONDS = 0.05

ORDERS_PER_SECOND = 1
BURST_ORDERS = 50
LOAD = f"{ORDERS_PER_SECOND} order/s and bursts of {BURST_ORDERS}"

TABLE = """
    CREATE TABLE effects (kind text, order_id text, at float8 DEFAULT extract(epoch FROM clock_timestamp()))
"""
"""It has no unique constraint, which would hide a duplicate."""


class OrderMessage(BaseModel):
    order: str


class OrderPlaced(OrderMessage):
    cents: int


class Packed(OrderMessage):
    pass


class InvoiceIssued(OrderMessage):
    issued_at: datetime


class Charge(OrderMessage):
    cents: int


class Paid(OrderMessage):
    reference: str


class Closed(OrderMessage):
    is_cancelled: bool = False


def order_of(message):
    return message.order


async def record(session, kind, order):
    await session.execute(text("INSERT INTO effects VALUES (:kind, :order)"), {"kind": kind, "order": order})
    await anyio.sleep(WORK_SECONDS)
