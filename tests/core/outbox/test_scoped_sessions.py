"""Each function that takes a session also takes SQLAlchemy's scoped sessions."""

import asyncio
from datetime import timedelta

import pytest
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import scoped_session, sessionmaker

from reliamq import outbox
from tests.support.outbox import Order, orders

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("database", ["sqlite"], indirect=True)]
ORDER = Order(account="a", number=1)


def add_messages(session):
    outbox.add(session, orders, ORDER, id="reminder", delay=timedelta(days=1))
    outbox.add_all(session, orders, [ORDER, ORDER])


async def test_an_async_scoped_session_adds_and_cancels(engine, store):
    session = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
    async with session():
        add_messages(session)
        assert await outbox.cancel(session, orders, "reminder")
        await session.commit()

    assert ((await store.status()).waiting, await store.later()) == (2, 0)


async def test_a_scoped_session_adds_and_cancels(sync_engine, store):
    session = scoped_session(sessionmaker(sync_engine))
    with session():
        add_messages(session)
        assert outbox.cancel(session, orders, "reminder")
        session.commit()

    assert ((await store.status()).waiting, await store.later()) == (2, 0)
