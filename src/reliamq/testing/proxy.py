"""A TCP proxy that simulates network failures between a backend and its broker."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing, suppress
from functools import partial

from reliamq.backends import open_backend
from reliamq.runtime.transports import abort_transport
from reliamq.spi import Backend

__all__ = ["Proxy"]


class Proxy:
    """Forwards connections from 127.0.0.1 to each `host:port` in a broker's URL.

    Args:
        url: The broker's URL.
        routes: The broker's `host:port` for each port to listen on. If given, `url` must point to these ports.
    """

    def __init__(self, url: str, routes: Mapping[int, str] | None = None) -> None:
        self._url = url
        self._routes = routes or {}
        self._forwarded_bytes = 0
        self._fails_until = 0.0
        self._writers: list[asyncio.StreamWriter] = []

    @asynccontextmanager
    async def backend(self) -> AsyncIterator[Backend]:
        """Run the proxy for the duration of the block, and yield a backend that connects through it."""
        authority = re.split("[/?#]", self._url.partition("://")[2])[0]  # urlsplit rejects a list with IPv6 addresses
        hosts = authority.rpartition("@")[2]
        routes = self._routes.items() or [(0, target) for target in re.findall(r"[^,\s]+:\d+(?=,|$)", hosts)]
        servers = [
            await asyncio.start_server(partial(self._serve, target), "127.0.0.1", port) for port, target in routes
        ]
        proxy_hosts = ",".join(f"127.0.0.1:{server.sockets[0].getsockname()[1]}" for server in servers)

        try:
            assert servers, "the URL names no port; add a fixture backend_url whose URL has host:port"
            url = re.sub(rf"(?<=[/@]){re.escape(hosts)}(?=[/?]|$)", proxy_hosts, self._url, count=1)
            yield open_backend(self._url if self._routes else url)
        finally:
            for server in servers:
                server.close()
            self._abort()

    def cut(self) -> None:
        """For half a second, drop the broker's responses and refuse new connections. Abort all open connections."""
        assert self._forwarded_bytes, "no bytes passed the proxy: override the fixture kit_proxy"
        self._fails_until = time.monotonic() + 0.5
        asyncio.get_running_loop().call_later(0.1, self._abort)  # until then, requests still reach the broker

    def _abort(self) -> None:
        while self._writers:
            abort_transport(self._writers.pop().transport)

    async def _serve(self, target: str, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        host, _, port = target.rpartition(":")
        with suppress(OSError), closing(client):
            if time.monotonic() > self._fails_until:
                responses, broker = await asyncio.open_connection(host.strip("[]"), port)
                self._writers += client, broker
                await asyncio.gather(
                    self._forward(requests, broker, is_lossy=False), self._forward(responses, client, is_lossy=True)
                )

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_lossy: bool) -> None:
        with suppress(OSError), closing(writer):
            while (chunk := await reader.read(1 << 16)) and not (is_lossy and time.monotonic() < self._fails_until):
                self._forwarded_bytes += len(chunk)
                writer.write(chunk)
                await writer.drain()
