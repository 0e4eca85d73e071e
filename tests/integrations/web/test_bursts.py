"""More requests than threads and connections all succeed."""

import asyncio
import uuid
from pathlib import Path
from typing import Annotated

import fastapi
import httpx
import pytest
from sqlalchemy import text

import reliamq.fastapi
from reliamq import Reliamq, Settings
from tests.support.databases import database_url

pytestmark = pytest.mark.anyio


def current_user(session: reliamq.fastapi.SyncSession) -> int:
    """Take a connection in one thread. The endpoint then needs another thread before it can return the connection."""
    return int(session.execute(text("SELECT 1")).scalar_one())


@pytest.mark.full
@pytest.mark.parametrize("driver", ["sqlite", "psycopg"])
async def test_a_burst_of_synchronous_requests_does_not_deadlock(
    request: pytest.FixtureRequest, tmp_path: Path, driver: str
) -> None:
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4()}", database=database_url(request, driver, tmp_path)))
    api = fastapi.FastAPI()
    reliamq.fastapi.attach(api, app)

    @api.get("/")
    def show(user: Annotated[int, fastapi.Depends(current_user)]) -> int:
        return user

    transport = httpx.ASGITransport(api, raise_app_exceptions=False)
    async with app, httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
        responses = await asyncio.gather(*(client.get("/") for _ in range(100)))

    assert [response.status_code for response in responses] == [200] * 100


@pytest.mark.full
async def test_the_pool_size_limits_the_connections_of_transactions(postgresql_url: str) -> None:
    app = Reliamq(Settings(broker=f"memory://{uuid.uuid4()}", database=postgresql_url, database_pool_size=20))
    all_connected = asyncio.Barrier(20)

    async def server_process() -> int:
        async with app.transaction() as session:
            process = await session.scalar(text("SELECT pg_backend_pid()"))
            await all_connected.wait()
            return int(process)

    async with app:
        processes = await asyncio.gather(*(server_process() for _ in range(40)))

    assert len(set(processes)) == 20
