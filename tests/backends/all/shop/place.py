"""Places the given number of orders: `python place.py 100`."""

from __future__ import annotations

import sys

import anyio
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq.database import open_engine
from shop import Base, OrderPlaced, app, place


async def main(count: int) -> None:
    """Place orders for five customers, with one transaction per order."""
    async with app, open_engine(app.settings.database or "") as engine:
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
        for number in range(count):
            async with AsyncSession(engine) as session, session.begin():
                await place(session, OrderPlaced(number=number, customer=f"customer {number % 5}", amount=number))


anyio.run(main, int(sys.argv[1]))
