"""Eight handlers that are not idempotent, each with a corrected version. A comment marks the harmful line."""

import asyncio
import uuid
from collections import Counter
from dataclasses import dataclass, field

import sqlalchemy as sa
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from reliamq import Delivery, FencingToken, Reliamq, Topic, outbox

metadata = sa.MetaData()
entries = sa.Table("entries", metadata, sa.Column("number", sa.Integer), sa.Column("part", sa.Integer))


class Order(BaseModel):
    number: int


@dataclass
class World:
    """The external systems: a bank that accepts idempotency keys, and a store of keys with owners."""

    app: Reliamq
    receipts: Topic[Order]
    engine: sa.Engine
    charges: Counter[int] = field(default_factory=Counter)
    keys: dict[object, object] = field(default_factory=dict)

    async def charge(self, number: int, key: object = None) -> int:
        if key is None or ("charge", key) not in self.keys:
            self.keys["charge", key] = True
            self.charges[number] += 1
        return number

    async def has(self, key: object) -> bool:
        return key in self.keys

    async def take(self, key: object, owner: object = None) -> bool:
        """Return True if the key was free, or if this owner has it."""
        is_free = key not in self.keys
        return (self.keys.setdefault(key, owner) == owner and owner is not None) or is_free

    async def free(self, key: object) -> None:
        del self.keys[key]


# 1: a rollback does not undo an external call


async def calls_out_of_a_transaction(order: Order, session: AsyncSession, world: World) -> None:
    await session.execute(entries.insert().values(number=order.number))
    await world.charge(order.number)  # harmful


async def calls_with_a_key(order: Order, session: AsyncSession, world: World, delivery: Delivery) -> None:
    await session.execute(entries.insert().values(number=order.number))
    await world.charge(order.number, delivery.message.id)


# 2: a rollback does not undo a publish that bypasses the outbox


async def publishes_directly(order: Order, session: AsyncSession, world: World) -> None:
    await world.receipts.publish(order)  # harmful
    await session.execute(entries.insert().values(number=order.number))


async def adds_to_the_outbox(order: Order, session: AsyncSession, world: World) -> None:
    outbox.add(session, world.receipts, order)
    await session.execute(entries.insert().values(number=order.number))


# 3: a separate transaction does not include the inbox row


async def commits_separately(order: Order, session: AsyncSession, world: World) -> None:
    await book(order, world)


async def book(order: Order, world: World) -> None:
    async with world.app.transaction() as separate:
        await separate.execute(entries.insert().values(number=order.number))  # harmful


async def writes_in_its_session(order: Order, session: AsyncSession) -> None:
    await session.execute(entries.insert().values(number=order.number))


# 4: check, then act and record in one line


async def records_afterwards(order: Order, world: World) -> None:
    if not await world.has(order.number):
        await world.take(await world.charge(order.number))  # harmful


async def records_afterwards_with_a_key(order: Order, world: World) -> None:
    if not await world.has(order.number):
        await world.take(await world.charge(order.number, key=order.number))


# 5: "seen" is not "done"


async def records_first(order: Order, world: World) -> None:
    if await world.take(order.number):  # harmful
        await world.charge(order.number, key=order.number)


async def records_last(order: Order, world: World) -> None:
    if not await world.has(order.number):
        await world.charge(order.number, key=order.number)
        await world.take(order.number)


# 6: each attempt has a different idempotency key


async def makes_a_new_key(order: Order, world: World, token: FencingToken) -> None:
    key = uuid.uuid4()
    await world.charge(order.number, key)  # harmful


async def takes_the_id_as_its_key(order: Order, world: World, delivery: Delivery) -> None:
    key = uuid.uuid5(uuid.NAMESPACE_URL, delivery.message.id)
    await world.charge(order.number, key)


# 7: a killed process runs no `finally` block


async def trusts_finally(order: Order, world: World) -> None:
    if await world.take("busy"):  # harmful
        try:
            try:
                await world.charge(order.number, key=order.number)
            finally:
                await world.has("busy")
        finally:
            await world.free("busy")


async def uses_a_reentrant_lock(order: Order, world: World, delivery: Delivery) -> None:
    if await world.take("busy", owner=delivery.message.id):
        try:
            await world.charge(order.number, key=order.number)
        finally:
            await world.free("busy")


# 8: a plain def, in which one call makes two statements that commit one by one


def writes_without_a_transaction(order: Order, world: World) -> None:
    with world.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        if not connection.scalar(sa.select(sa.func.count()).select_from(entries)):
            parts = [entries.insert().values(number=order.number, part=part) for part in (1, 2)]
            list(map(connection.execute, parts))  # harmful


def writes_in_one_transaction(order: Order, session: Session) -> None:
    parts = [entries.insert().values(number=order.number, part=part) for part in (1, 2)]
    list(map(session.execute, parts))


async def skips_redeliveries(order: Order, world: World, delivery: Delivery) -> None:
    if not delivery.redelivered:
        await world.charge(order.number, key=order.number)


async def charges_in_a_task_group(order: Order, world: World) -> None:
    async with asyncio.TaskGroup():
        await world.charge(order.number, key=order.number)


async def translates_every_error(order: Order, world: World) -> None:
    try:
        await world.charge(order.number, key=order.number)
    except BaseException as error:
        raise RuntimeError from error
