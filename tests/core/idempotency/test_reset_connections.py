"""A reset connection raises a database error even on uvloop, whose transports refuse writes after a reset."""

from __future__ import annotations

from asyncio import selector_events
from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import text
from sqlalchemy.exc import OperationalError
from sqlalchemy.ext.asyncio import AsyncEngine

from reliamq.database import open_engine
from reliamq.idempotency import TransactionGuard
from tests.support.databases import MYSQL
from tests.support.servers.cluster import free_ports
from tests.support.servers.mysql import PORTS, MysqlServer
from tests.support.servers.proxy import Proxy
from tests.support.waiting import eventually

from .conftest import effects, new_id, record

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("database", [MYSQL], indirect=True)]


@pytest.fixture(autouse=True)
def as_on_uvloop(monkeypatch: pytest.MonkeyPatch) -> None:
    """uvloop is not in the extra ``dev``.  It raises where asyncio drops the bytes."""
    transports = vars(selector_events)["_SelectorSocketTransport"]
    usual = transports.write

    def write(transport: Any, data: bytes) -> None:
        if transport.is_closing():
            raise RuntimeError("the handler is closed")
        usual(transport, data)

    monkeypatch.setattr(transports, "write", write)


@pytest.fixture
def proxy(mysql_server: MysqlServer) -> Iterator[Proxy]:
    with Proxy(free_ports(1, PORTS)[0], mysql_server.port) as proxy:
        yield proxy


async def reset(proxy: Proxy, driver: Any) -> None:
    """Reset a connection of aiomysql, and wait until the event loop has noticed it."""
    proxy.cut()
    await eventually(driver._writer.is_closing)


async def test_a_reset_connection_is_replaced_if_idle_and_raises_a_database_error_if_in_use(
    engine: AsyncEngine, proxy: Proxy
) -> None:
    """C4 O5"""
    async with open_engine(f"mysql://root@127.0.0.1:{proxy.listen}/{engine.url.database}") as through:
        guard = TransactionGuard(through)
        first = new_id()
        second = new_id()
        assert await guard.apply(first, record(first)) is True
        async with through.connect() as connection:
            driver = (await connection.get_raw_connection()).driver_connection
        await reset(proxy, driver)
        assert await guard.apply(second, record(second)) is True

        async with through.connect() as connection:
            await reset(proxy, (await connection.get_raw_connection()).driver_connection)
            with pytest.raises(OperationalError):
                await connection.execute(text("SELECT 1"))

    assert await effects(engine) == 2
