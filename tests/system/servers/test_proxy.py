"""The faults of the test suite's TCP proxy, against an echo server."""

import asyncio
import socketserver
from collections.abc import Iterator
from contextlib import suppress

import pytest

from tests.support.servers.cluster import free_ports
from tests.support.servers.kafka import PORTS
from tests.support.servers.proxy import Proxy
from tests.support.servers.tcp_stub import serving
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@pytest.fixture
def proxy() -> Iterator[Proxy]:
    class Echo(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(ConnectionError):
                while chunk := self.request.recv(1000):
                    self.request.sendall(chunk)

    (port,) = free_ports(1, PORTS)
    with serving(Echo) as target, Proxy(port, target) as proxy:
        yield proxy


async def round_trip(proxy: Proxy, seconds: float = TIMEOUT_SECONDS) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", proxy.listen)
    try:
        writer.write(b"hello")
        async with asyncio.timeout(seconds):
            return await reader.readexactly(len(b"hello"))
    finally:
        writer.transport.abort()


async def test_bytes_are_forwarded_and_counted(proxy: Proxy) -> None:
    assert await round_trip(proxy) == b"hello"
    assert (proxy.bytes_up, proxy.bytes_down) == (5, 5)


async def test_a_blackhole_discards_data_until_healed(proxy: Proxy) -> None:
    proxy.blackhole()
    with pytest.raises(TimeoutError):
        await round_trip(proxy, seconds=0.3)
    proxy.heal()
    assert await round_trip(proxy) == b"hello"


async def test_dropping_responses_still_delivers_requests(proxy: Proxy) -> None:
    proxy.drop("down")
    with pytest.raises(TimeoutError):
        await round_trip(proxy, seconds=0.3)
    await eventually(lambda: proxy.bytes_up == 5)
    assert proxy.bytes_down == 0


async def test_a_response_can_be_cut_in_the_middle(proxy: Proxy) -> None:
    proxy.cut_after(3)
    with pytest.raises((ConnectionResetError, asyncio.IncompleteReadError)):
        await round_trip(proxy)
    assert proxy.bytes_down == 3
    assert await round_trip(proxy) == b"hello"


async def test_open_connections_are_reset_and_new_ones_accepted(proxy: Proxy) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", proxy.listen)
    writer.write(b"x")
    await reader.readexactly(1)
    await asyncio.to_thread(proxy.cut)
    with pytest.raises(ConnectionResetError):
        await reader.readexactly(1)
    writer.transport.abort()
    assert await round_trip(proxy) == b"hello"


async def test_refusing_lasts_until_healed(proxy: Proxy) -> None:
    await asyncio.to_thread(proxy.refuse)
    with pytest.raises(ConnectionError):
        await round_trip(proxy)
    await asyncio.to_thread(proxy.heal)
    assert await round_trip(proxy) == b"hello"
