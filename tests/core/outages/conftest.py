"""A carrier's HTTP service that tests stop and start, and an application that calls it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import httpx
import pytest
from pydantic import BaseModel

from reliamq import CircuitBreaker, Delivery, Reliamq, Topic
from reliamq.settings import Settings
from reliamq.testing import Stage

POISON = -1


class Parcel(BaseModel):
    account: str
    number: int


def parcels() -> Topic[Parcel]:
    return Topic("parcels", Parcel, key=lambda parcel: parcel.account)


class Carrier:
    """A mock HTTP service that drops the connection for a negative number.

    Attributes:
        accepted: The numbers of the successful requests.
    """

    def __init__(self) -> None:
        self.is_up = False
        self.accepted: list[int] = []

    def client(self) -> httpx.AsyncClient:
        return httpx.AsyncClient(transport=httpx.MockTransport(self._respond), base_url="http://carrier")

    async def _respond(self, request: httpx.Request) -> httpx.Response:
        await asyncio.sleep(0.001)  # lets calls overlap
        if not self.is_up:
            raise httpx.ConnectError("connection refused")

        number = int(request.url.path.removeprefix("/"))
        if number < 0:
            raise httpx.RemoteProtocolError("the server disconnected")

        self.accepted.append(number)
        return httpx.Response(204)


@pytest.fixture
def carrier() -> Carrier:
    """A carrier that is initially down."""
    return Carrier()


@dataclass
class Shipping:
    """An application whose handler calls the carrier. `calls` has the number and the attempt of each call."""

    app: Reliamq
    calls: list[tuple[int, int]] = field(default_factory=list)

    @property
    def attempts(self) -> set[int]:
        return {attempt for _, attempt in self.calls}


def shipping(carrier: Carrier, settings: Settings | None = None, **options: Any) -> Shipping:
    shop = Shipping(Reliamq(settings or Settings()))
    shop.app.provide(httpx.AsyncClient, carrier.client)
    options = {"effects": "repeatable", "outage": CircuitBreaker(on=httpx.TransportError)} | options

    @shop.app.handler(parcels(), group="shipping", **options)
    async def ship(parcel: Parcel, delivery: Delivery, client: httpx.AsyncClient) -> None:
        shop.calls.append((parcel.number, delivery.attempt))
        await client.get(f"/{parcel.number}")

    return shop


async def send(stage: Stage, numbers: Iterable[int], accounts: int = 25) -> None:
    for number in numbers:
        account = f"poison {number}" if number < 0 else str(number % accounts)
        await stage.publish(stage.app.topics["parcels"], Parcel(account=account, number=number))


def each_once_in_order(done: list[int], count: int, accounts: int = 25) -> bool:
    """Return whether ``done`` has the numbers below ``count``, those of each account in their order."""
    return all(
        [number for number in done if number % accounts == key] == list(range(key, count, accounts))
        for key in range(accounts)
    )
