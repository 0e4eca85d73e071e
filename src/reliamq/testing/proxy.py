"""Cuts the connections between a backend and its broker, as a network does when it fails."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from urllib.parse import urlsplit

from reliamq.backends import open_backend
from reliamq.spi import Backend

__all__ = ["Proxy"]


class Proxy:
    """Forwards connections from 127.0.0.1 to each `host:port` of a broker's URL.

    routes: by the port to listen on, the broker's `host:port`.  If they are given, `url` must lead to these ports.
    """

    def __init__(self, url: str, routes: Mapping[int, str] | None = None) -> None:
        self._url, self._routes, self._passed, self._fails_until = url, routes or {}, 0, 0.0
        self._writers: list[asyncio.StreamWriter] = []

    @asynccontextmanager
    async def backend(self) -> AsyncIterator[Backend]:
        """Run the proxy while the `with` block runs, and give the block a backend that connects through it."""
        hosts = urlsplit(self._url).netloc.rpartition("@")[2]
        routes = self._routes.items() or [(0, target) for target in re.findall(r"[^,\s]+:\d+(?=,|$)", hosts)]
        servers = [await asyncio.start_server(partial(self._serve, to), "127.0.0.1", port) for port, to in routes]
        ours = ",".join(f"127.0.0.1:{server.sockets[0].getsockname()[1]}" for server in servers)
        try:
            assert servers, "the URL names no port; add a fixture backend_url whose URL has host:port"
            url = re.sub(rf"(?<=[/@]){re.escape(hosts)}(?=[/?]|$)", ours, self._url, count=1)
            yield open_backend(self._url if self._routes else url)
        finally:
            for server in servers:
                server.close()
            self._abort()

    def cut(self) -> None:
        """Lose the broker's answers and refuse new connections for half a second, and cut all open connections."""
        assert self._passed, "no bytes passed the proxy: override the fixture kit_proxy"
        self._fails_until = time.monotonic() + 0.5
        asyncio.get_running_loop().call_later(0.1, self._abort)  # until then, requests still reach the broker

    def _abort(self) -> None:
        while self._writers:
            self._writers.pop().transport.abort()

    async def _serve(self, target: str, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        host, _, port = target.rpartition(":")
        with suppress(OSError), closing(client):
            if time.monotonic() > self._fails_until:
                answers, broker = await asyncio.open_connection(host.strip("[]"), port)
                self._writers += client, broker
                await asyncio.gather(self._pump(requests, broker, False), self._pump(answers, client, True))

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, loses: bool) -> None:
        with suppress(OSError), closing(writer):
            while (chunk := await reader.read(1 << 16)) and not (loses and time.monotonic() < self._fails_until):
                self._passed += len(chunk)
                writer.write(chunk)
                await writer.drain()
