"""Closed and interrupted connections neither mix up replies nor leak."""

from __future__ import annotations

import asyncio
import gc
import uuid
import warnings
from pathlib import Path

import anyio
import anyio.lowlevel
import pytest

from reliamq_redis.settings import RedisSettings, read_settings
from reliamq_redis.wire.errors import CLIENT_ERRORS
from reliamq_redis.wire.servers import Servers, open_servers
from tests.support.servers.own_redis import OwnServer
from tests.support.servers.redis import RedisServers

pytestmark = pytest.mark.anyio


@pytest.fixture
def key() -> str:
    return f"test-{uuid.uuid4()}"


async def test_a_connection_that_the_server_closed_is_not_reused(
    servers: RedisServers, settings: RedisSettings, key: str
) -> None:
    async with open_servers(settings) as pool:
        await asyncio.gather(*[pool.call(key, "SET", key, "value") for _ in range(10)])  # ten connections
        with servers.client(servers.primary) as primary:
            for connection in primary.client_list():
                if connection["name"] == "reliamq" and connection["cmd"].lower() == "set":
                    primary.client_kill_filter(_id=connection["id"])
        await anyio.sleep(0.1)
        for _ in range(20):
            assert await pool.call(key, "GET", key) == b"value"


@pytest.mark.full
async def test_a_pool_that_cannot_grow_shares_its_connection(servers: RedisServers, key: str) -> None:
    url = f"redis://{key}:old@127.0.0.1:{servers.ports[servers.primary].plain}"
    settings = read_settings(url, {"request_timeout_seconds": 30})
    with servers.client(servers.primary) as primary:
        primary.execute_command("ACL", "SETUSER", key, "on", ">old", "~*", "+@all")
        try:
            async with open_servers(settings) as opened:
                pool = opened.connections(await opened.primary_for(key))
                await pool.execute(("PING",))
                primary.execute_command("ACL", "SETUSER", key, "resetpass", ">new")

                reads = [pool.execute(("BLPOP", key, "0.05")) for _ in range(6)]
                assert await asyncio.gather(*reads, return_exceptions=True) == [None] * 6
        finally:
            primary.execute_command("ACL", "DELUSER", key)


@pytest.mark.parametrize("database", [0, 3])
@pytest.mark.full
async def test_the_reply_to_an_interrupted_handshake_is_discarded(
    servers: RedisServers, settings: RedisSettings, key: str, database: int
) -> None:
    """The next request may get the connection of a request that timed out."""
    settings = settings.model_copy(update={"request_timeout_seconds": 3.0, "database": database})
    async with open_servers(settings) as pool:
        await pool.call(key, "SET", key, "value")
        with servers.client(servers.primary) as primary:
            primary.client_kill_filter(_type="normal", skipme=True)
        await anyio.sleep(0.1)
        servers.primary.pause()
        try:
            with pytest.raises(CLIENT_ERRORS):
                await pool.call(key, "GET", key)
            request = asyncio.create_task(pool.call(key, "GET", key))
            await anyio.sleep(0.3)
        finally:
            servers.primary.resume()
        assert await request == b"value"
        assert await pool.call(key, "GET", key) == b"value"


async def test_cancelled_requests_leak_no_connection(servers: RedisServers, settings: RedisSettings, key: str) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        async with open_servers(settings) as pool:
            for number in range(40):
                with anyio.move_on_after(0.0004 * number):
                    await asyncio.gather(*[pool.call(key, "SET", key, f"{value}") for value in range(3)])
                await pool.call(key, "SET", key, "last")
                assert await pool.call(key, "GET", key) == b"last"
        gc.collect()
        await anyio.lowlevel.checkpoint()


@pytest.mark.full
async def test_a_cancelled_close_still_closes_the_connections_to_all_nodes(servers: RedisServers, key: str) -> None:
    pool = Servers(read_settings(servers.cluster_url, {}))
    await asyncio.gather(*[pool.call(f"{key}-{number}", "GET", f"{key}-{number}") for number in range(20)])
    closing = asyncio.create_task(pool.close())
    await asyncio.sleep(0)
    closing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await closing
    del pool
    gc.collect()  # an open connection emits a warning, which fails the test


@pytest.mark.server
async def test_the_handshake_is_the_same_with_every_client_version(tmp_path: Path) -> None:
    """The server needs no password, and must accept a URL that has one."""
    server = OwnServer(tmp_path / "server", "redis")
    try:
        async with open_servers(read_settings(f"redis://:unneeded@127.0.0.1:{server.port}", {})) as pool:
            client = await pool.call("", "CLIENT INFO")
    finally:
        server.process.kill()

    assert (client["name"], client["resp"], client["lib-name"]) == ("reliamq", "2", "")
