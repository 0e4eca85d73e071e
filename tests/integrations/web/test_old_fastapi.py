"""What works on every supported FastAPI, and what an old one refuses. `make oldest` runs this with the oldest."""

import subprocess
import sys
from collections.abc import AsyncIterator
from typing import Annotated

import pytest
from fastapi import Depends, FastAPI, HTTPException
from sqlalchemy import insert
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker

from reliamq import Reliamq, outbox
from reliamq.database import open_engine
from reliamq.fastapi import attach
from tests.integrations.web.shops import ORDERS, Placed, Shop
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import eventually

REFUSALS = """
import fastapi, psycopg
from typing import Annotated
from sqlalchemy import orm

fastapi.__version__ = min(fastapi.__version__, "0.122.1")

from reliamq import ConfigurationError
from reliamq.fastapi import Outbox, Session, SyncOutbox, SyncSession, native_connection, session_of

own = Annotated[orm.Session, session_of(orm.Session)]
native = Annotated[psycopg.Connection, native_connection(psycopg.Connection)]
for annotation in (Session, SyncSession, Outbox, SyncOutbox, own, native):
    try:
        @fastapi.FastAPI().post("/")
        def place(value: annotation): ...
    except ConfigurationError as error:
        print(str(error).replace(fastapi.__version__, "OLD"))
"""


class Prices:
    def of(self, number: int) -> int:
        return 10 * number


@pytest.mark.anyio
async def test_an_endpoint_adds_to_its_own_session_and_the_handler_gets_its_dependencies(app: Reliamq) -> None:
    api = FastAPI()
    attachment = attach(api, app, worker="here")
    shop = Shop(app, app.topic("orders", Placed), api)
    billed: list[int] = []

    async def get_session() -> AsyncIterator[AsyncSession]:
        async with async_sessionmaker(engine)() as session:
            yield session

    @api.post("/{number}")
    async def place(number: int, session: Annotated[AsyncSession, Depends(get_session)]) -> None:
        await session.execute(insert(ORDERS).values(number=number))
        outbox.add(session, shop.topic, Placed(number=number))
        if number == 1:
            raise HTTPException(409)
        await session.commit()

    @app.handler(shop.topic, group="billing", effects="repeatable")
    @attachment.inject
    async def bill(placed: Placed, prices: Annotated[Prices, Depends()]) -> None:
        billed.append(prices.of(placed.number))

    async with open_engine(app.settings.database) as engine, shop.served() as client:
        async with engine.begin() as connection:
            await connection.run_sync(ORDERS.create)

        assert [(await client.post(path)).status_code for path in ("/1", "/2")] == [409, 200]
        await eventually(lambda: billed)

    assert billed == [20]


def test_declaring_an_endpoint_with_reliamqs_transaction_names_the_required_version() -> None:
    done = subprocess.run(
        [sys.executable, "-c", REFUSALS], capture_output=True, text=True, check=True, timeout=PROGRAM_TIMEOUT_SECONDS
    )

    assert done.stdout.count("need FastAPI 0.123 or newer, but OLD is installed") == 6
