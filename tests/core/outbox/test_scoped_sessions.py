"""Each function that takes a session also takes SQLAlchemy's scoped sessions, and `add` takes a mock."""

import asyncio
from datetime import timedelta
from unittest.mock import AsyncMock, Mock

import pytest
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from reliamq import outbox
from reliamq.spi import InvalidMessage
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


@pytest.mark.parametrize("mock_class", [Mock, AsyncMock])
@pytest.mark.parametrize("session_class", [Session, AsyncSession, None])
def test_a_mock_session_stores_nothing_but_the_message_is_checked(database, mock_class, session_class):
    session = mock_class(spec=session_class)

    assert outbox.add(session, orders, ORDER, id="one") == "one"
    assert len(outbox.add_all(session, orders, [ORDER, ORDER])) == 2
    with pytest.raises(InvalidMessage):
        outbox.add(session, orders, "not an order")
    assert session.mock_calls == []
