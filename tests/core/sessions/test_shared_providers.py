"""A context manager with an optional session is entered once. It works unless it leaves writes to its exit code."""

from contextlib import asynccontextmanager
from dataclasses import dataclass

import pytest
from sqlalchemy import insert, select
from sqlalchemy.ext.asyncio import AsyncSession

from tests.core.sessions.conftest import Item, save
from tests.support.local_app import QUICK, Order, working
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize(("driver", "kind"), [("psycopg", "async")])]


@dataclass
class Work:
    session: AsyncSession


def read(session):
    return session.scalar(select(Item))


def commit(session):
    save(session, "committed")


def autocommit(session):
    session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
    execute(session)


def add(session):
    session.add(Item(name="added"))


def execute(session):
    session.execute(insert(Item).values(name="executed"))


def change(session):
    read(session).name = "changed"


def in_savepoint(session):
    with session.begin_nested():
        add(session)


def fail_then_skip(session):
    if session.scalar(select(Item).filter_by(name="executed")) is None:
        execute(session)
        raise RuntimeError("after the write")


def register(shop, use):
    """Return the list of the provider's events."""
    events = []

    @asynccontextmanager
    async def unit_of_work(session: AsyncSession | None = None):
        events.append("entered")
        async with session or shop.maker() as own:
            yield Work(own)
            await own.commit()
        events.append("committed")

    shop.app.provide(Work, unit_of_work)

    @shop.app.handler(shop.orders, group="g", effects="transaction", retry=QUICK)
    async def handle(order: Order, session: AsyncSession, work: Work):
        await session.execute(insert(Item).values(name="own statement"))
        session.add(Item(name="own object"))
        await work.session.run_sync(use)

    return events


@pytest.mark.parametrize("use", [read, *full(commit, autocommit)])
async def test_a_provider_that_leaves_no_write_to_its_exit_code_works(shop, use):
    events = register(shop, use)

    async with working(shop.app):
        await shop.orders.publish(Order(number=1))
        await eventually(lambda: "own object" in shop.names())
        assert events == ["entered"]

    assert events == ["entered", "committed"]


@pytest.mark.parametrize("use", [add, *full(execute, change, in_savepoint, fail_then_skip)])
async def test_a_write_that_is_left_to_the_exit_code_fails_the_attempt(shop, use):
    register(shop, use)
    async with shop.maker() as session:
        await session.run_sync(save, "earlier")

    async with working(shop.app), shop.app.dead_letters() as dead_letters:
        await shop.orders.publish(Order(number=1))
        (record,) = await eventually(dead_letters.list)

    assert "has left a write uncommitted" in record.reason
    assert shop.names() == ["earlier"]
