"""A carrier's HTTP service that tests stop and start, and an application that calls it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, field
from typing import Any

import httpx
import pytest
from pydantic import BaseModel

from reliamq import Delivery, Outage, Reliamq, Topic
from reliamq.settings import Settings
from reliamq.testing import Stage

POISON = -1


class Parcel(BaseModel):
    account: str
    number: int


def parcels() -> Topic[Parcel]:
    return Topic("parcels", Parcel, key=lambda parcel: parcel.account)


class Carrier:
    """A server on loopback.  It drops the connection for a negative number.  taken: the numbers that it accepted."""

    def __init__(self) -> None:
        self._port = _bound(0)  # it never listens, and keeps the port ours while the server is down
        self._server: asyncio.Server | None = None
        self.url, self.taken = f"http://127.0.0.1:{self._port.getsockname()[1]}", list[int]()

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._answer, sock=_bound(self._port.getsockname()[1]))

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
            await self._server.wait_closed()

    async def aclose(self) -> None:
        await self.stop()
        self._port.close()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        number = int((await reader.readuntil(b"\r\n\r\n")).split()[1][1:])
        if number >= 0:
            self.taken.append(number)
            writer.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
        writer.close()
        await writer.wait_closed()


def _bound(port: int) -> socket.socket:
    made = socket.socket()
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    made.bind(("127.0.0.1", port))
    return made


@pytest.fixture
async def carrier() -> AsyncIterator[Carrier]:
    """It is down at first."""
    made = Carrier()
    yield made
    await made.aclose()


@dataclass
class Shipping:
    """An application whose handler calls the carrier.  calls: the number and the attempt of each call."""

    app: Reliamq
    calls: list[tuple[int, int]] = field(default_factory=list)

    @property
    def attempts(self) -> set[int]:
        return {attempt for _, attempt in self.calls}


def shipping(carrier: Carrier, settings: Settings | None = None, **options: Any) -> Shipping:
    made = Shipping(Reliamq(settings or Settings()))
    made.app.provide(httpx.AsyncClient, lambda: httpx.AsyncClient(base_url=carrier.url, trust_env=False))
    options = {"effects": "repeatable", "outage": Outage(on=httpx.TransportError)} | options

    @made.app.handler(parcels(), group="shipping", **options)
    async def ship(parcel: Parcel, delivery: Delivery, client: httpx.AsyncClient) -> None:
        made.calls.append((parcel.number, delivery.attempt))
        await client.get(f"/{parcel.number}")

    return made


async def send(stage: Stage, numbers: Iterable[int], accounts: int = 25) -> None:
    for number in numbers:
        account = f"poison {number}" if number < 0 else str(number % accounts)
        await stage.publish(stage.app.topics["parcels"], Parcel(account=account, number=number))


def each_once_in_order(done: list[int], count: int, accounts: int = 25) -> bool:
    """Return whether ``done`` has the numbers below ``count``, those of each account in their order."""
    return all(
        [one for one in done if one % accounts == key] == list(range(key, count, accounts)) for key in range(accounts)
    )
