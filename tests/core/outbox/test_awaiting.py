"""Awaiting the result of `outbox.add` raises an error that names the fix."""

from __future__ import annotations

from typing import Any

import pytest
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import outbox
from reliamq.web import Outbox
from tests.support.outbox import Order, orders

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("database", ["sqlite"], indirect=True)]
ORDER = Order(account="a", number=1)


async def test_awaiting_the_result_names_the_fix(engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session:
        module: Any = outbox
        dependency: Any = Outbox(session)

        for _ in range(50):  # the interpreter specializes the calls after a few rounds
            with pytest.raises(TypeError, match=r"outbox\.add\(\) .* remove 'await'"):
                await module.add(session, orders, ORDER)
            with pytest.raises(TypeError, match=r"outbox\.add_all\(\) .* remove 'await'"):
                await module.add_all(session, orders, [ORDER])
            with pytest.raises(TypeError, match=r"outbox\.add\(\) .* remove 'await'"):
                await dependency.add(orders, ORDER, id="one")


async def test_results_that_are_not_awaited_have_plain_types(engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session:
        assert type(outbox.add(session, orders, ORDER)) is str
        assert type(outbox.add_all(session, orders, [ORDER])) is list
        assert type(Outbox(session).add(orders, ORDER)) is str
