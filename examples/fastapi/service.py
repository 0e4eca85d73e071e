"""A shop: an endpoint takes orders, and three handlers charge the account, send a receipt and ship a parcel."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta

import httpx
from fastapi import FastAPI
from pydantic import BaseModel, PositiveInt
from sqlalchemy import func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from reliamq import Backoff, Delivery, Reliamq
from reliamq.fastapi import Outbox, Session, attach

PARTNERS = "http://127.0.0.1:8001"


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    number: Mapped[int] = mapped_column(primary_key=True)
    account: Mapped[str]
    amount: Mapped[int]


class Charge(Base):
    __tablename__ = "charges"
    number: Mapped[int] = mapped_column(primary_key=True)
    account: Mapped[str]
    amount: Mapped[int]


class NewOrder(BaseModel):
    account: str
    amount: PositiveInt


class OrderPlaced(NewOrder):
    order: int


@asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    async with app.transaction() as session:  # a real service has migrations
        await session.run_sync(lambda plain: Base.metadata.create_all(plain.connection()))
    yield


app = Reliamq()
orders = app.topic("orders", OrderPlaced, key=lambda placed: placed.account)
app.provide(httpx.AsyncClient, lambda: httpx.AsyncClient(base_url=PARTNERS))
api = FastAPI(lifespan=lifespan)
attach(api, app, worker="here")


@api.post("/orders")
async def place(new: NewOrder, session: Session, outbox: Outbox) -> dict[str, int]:
    """The order and its message commit together, before the client gets the response."""
    order = Order(account=new.account, amount=new.amount)
    session.add(order)
    await session.flush()
    outbox.add(orders, OrderPlaced(order=order.number, account=new.account, amount=new.amount))
    return {"order": order.number}


@api.get("/accounts/{name}")
async def account(name: str, session: Session) -> dict[str, int]:
    return {"charged": await session.scalar(select(func.sum(Charge.amount)).filter_by(account=name)) or 0}


@app.handler(orders, group="billing", effects="transaction")
async def charge(placed: OrderPlaced, session: Session) -> None:
    """The charge commits together with the id of the message, so it is applied once."""
    session.add(Charge(account=placed.account, amount=placed.amount))


@app.handler(orders, group="mail", effects="lease")
async def send_receipt(placed: OrderPlaced, delivery: Delivery, http: httpx.AsyncClient) -> None:
    """A lease excludes other workers. If a crash repeats the call, the partner deduplicates it by the key."""
    key = {"Idempotency-Key": delivery.message.id}
    (await http.post("/mails", json=placed.model_dump(), headers=key)).raise_for_status()


@app.handler(orders, group="shipping", effects="repeatable", retry=Backoff(attempts=5, first=timedelta(seconds=1)))
async def ship(placed: OrderPlaced, http: httpx.AsyncClient) -> None:
    """The PUT is idempotent. If the warehouse fails, the message is retried with backoff."""
    (await http.put(f"/parcels/{placed.order}")).raise_for_status()
