"""A TCP proxy that simulates network failures.

It runs in a thread of its own, so that a test may use it from any event loop, or from none.
"""

from __future__ import annotations

import asyncio
import socket
import struct
import threading
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import Literal, Self

from tests.support.timeouts import TIMEOUT_SECONDS

__all__ = ["Proxy"]

CHUNK = 64 * 1024
RESET_ON_CLOSE = struct.pack("ii", 1, 0)  # SO_LINGER on, zero seconds: close() sends RST
Direction = Literal["up", "down"]


class Proxy:
    """Forwards a port of 127.0.0.1 to another.

    Attributes:
        listen: The port that clients connect to.
        target: The port of the server.
        accepted: The number of connections that clients have opened.
        bytes_up: The number of bytes forwarded to the server.
        bytes_down: The number of bytes forwarded to clients.
    """

    def __init__(self, listen: int, target: int) -> None:
        self.listen = listen
        self.target = target
        self.accepted = 0
        self.bytes_up = 0
        self.bytes_down = 0
        self._delay = 0.0
        self._thawed = asyncio.Event()
        self._thawed.set()
        self._dropping: set[Direction] = set()
        self._remaining: int | None = None
        self._writers: set[asyncio.StreamWriter] = set()
        self._pumps: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name=f"proxy {listen}", daemon=True)
        self._server: asyncio.Server | None = None

    def __enter__(self) -> Self:
        self._thread.start()
        self._call(self._accept)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.refuse()
        self._call(self._finish_tasks)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self._writers) // 2

    def cut(self) -> None:
        """Reset every connection; new ones are accepted."""
        self._call(self._reset_all)

    def cut_after(self, count: int) -> None:
        """Reset every connection after `count` more bytes from the server, to interrupt a response."""
        self._remaining = count

    def refuse(self) -> None:
        """Reset every connection and refuse new ones, until `heal`."""
        self._call(self._close)

    def accept(self) -> None:
        """End `refuse`, but none of the other faults."""
        self._call(self._accept)

    def drop(self, *directions: Direction) -> None:
        """Discard the data in these directions, on open connections and new ones, until `heal`."""
        self._dropping = set(directions)

    def blackhole(self) -> None:
        """Discard all data without closing any connection."""
        self.drop("up", "down")

    def delay(self, seconds: float) -> None:
        """Delay every chunk by this long."""
        self._delay = seconds

    def freeze(self) -> None:
        """Hold back all data until `heal`, as a stopped server does."""
        self._call(self._thawed.clear)

    def heal(self) -> None:
        """End all faults. If data was being discarded, reset the open connections."""
        self._call(self._heal)

    # --- in the proxy's own thread ---------------------------------------------------------------------------------

    def _call(self, function: Callable[[], object]) -> None:
        async def call() -> None:
            result = function()
            if asyncio.iscoroutine(result):
                await result

        asyncio.run_coroutine_threadsafe(call(), self._loop).result(TIMEOUT_SECONDS)

    async def _heal(self) -> None:
        """End the faults in the same step as the reset, because a client may reconnect at once."""
        self._thawed.set()
        if self._dropping:
            self._reset_all()
        self._dropping = set()
        self._delay = 0.0
        self._remaining = None
        await self._accept()

    async def _accept(self) -> None:
        if self._server is None:
            self._server = await asyncio.start_server(self._serve, "127.0.0.1", self.listen)

    async def _close(self) -> None:
        if self._server is not None:
            # asyncio leaks a socket that was accepted but has no transport yet when its server closes.
            self._loop.remove_reader(self._server.sockets[0].fileno())
            await asyncio.sleep(0)
            self._server.close()
            self._server = None
        self._reset_all()
        await asyncio.sleep(0)  # lets the transports close their sockets

    async def _finish_tasks(self) -> None:
        """Let all connections close. Otherwise the garbage collector reports them during a later test."""
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for pump in self._pumps:
                pump.cancel()  # it may be in a long delay
            await asyncio.wait(tasks)

    def _reset_all(self) -> None:
        for writer in list(self._writers):
            with suppress(OSError):
                connection = writer.get_extra_info("socket")
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
            writer.transport.abort()
        self._writers.clear()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", self.target)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        try:
            upstream_reader, upstream_writer = await self._connect()
        except OSError:
            writer.transport.abort()
            return
        pair = {writer, upstream_writer}
        self._writers |= pair
        if self._server is None:  # `refuse` was called while this connection was being opened
            self._reset_all()
            return

        pumps = [
            asyncio.ensure_future(self._pump(reader, upstream_writer, "up")),
            asyncio.ensure_future(self._pump(upstream_reader, writer, "down")),
        ]
        self._pumps.update(pumps)
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for pump in pumps:
                pump.cancel()
            for side in pair:
                side.transport.abort()
            self._writers -= pair
            self._pumps.difference_update(pumps)

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: Direction) -> None:
        with suppress(OSError):
            while chunk := await reader.read(CHUNK):
                await self._thawed.wait()
                if self._delay:
                    await asyncio.sleep(self._delay)
                if direction in self._dropping:
                    continue
                if direction == "down":
                    chunk = self._counted_down(chunk)
                    self.bytes_down += len(chunk)
                else:
                    self.bytes_up += len(chunk)
                writer.write(chunk)
                await writer.drain()
                if self._remaining == 0:
                    self._remaining = None
                    self._reset_all()

    def _counted_down(self, chunk: bytes) -> bytes:
        if self._remaining is None:
            return chunk
        chunk = chunk[: self._remaining]
        self._remaining -= len(chunk)
        return chunk
