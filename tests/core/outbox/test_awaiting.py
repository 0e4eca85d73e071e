"""Awaiting the result of `outbox.add` by mistake raises an error, and loses no message."""

from __future__ import annotations

from typing import Any

import pytest
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import outbox
from reliamq.web import Outbox
from tests.support.outbox import Order, orders

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("database", ["sqlite"], indirect=True)]
ORDER = Order(account="a", number=1)


async def test_awaiting_the_result_fails_and_leaves_the_message_in_the_transaction(engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session:
        module: Any = outbox
        dependency: Any = Outbox(session)

        with pytest.raises(TypeError, match="await"):
            await module.add(session, orders, ORDER)
        with pytest.raises(TypeError, match="await"):
            await module.add_all(session, orders, [ORDER])
        with pytest.raises(TypeError, match="await"):
            await dependency.add(orders, ORDER, id="one")
        await session.commit()

    assert (await outbox.SqlOutboxStore(engine).status()).waiting == 3


async def test_results_that_are_not_awaited_have_plain_types(engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session:
        assert type(outbox.add(session, orders, ORDER)) is str
        assert type(outbox.add_all(session, orders, [ORDER])) is list
        assert type(Outbox(session).add(orders, ORDER)) is str
