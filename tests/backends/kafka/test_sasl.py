"""The SASL exchange and the renewal of sessions, against a fake connection."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest
from aiokafka.conn import AIOKafkaConnection
from aiokafka.errors import KafkaConnectionError

from reliamq_kafka.authentication import login as login_module
from reliamq_kafka.settings import read_settings
from reliamq_kafka.wire import connections, sasl
from reliamq_kafka.wire.connections import open_connection
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


class FakeBroker:
    """Records what is written to connections. It also supplies the tokens."""

    def __init__(self) -> None:
        self.written: list[object] = []
        self.client: AIOKafkaConnection | None = None
        self.is_connected = False
        self.has_tokens = True
        self.challenge = b""
        self.responding = asyncio.Event()
        self.responding.set()

    async def token(self) -> str:
        if not self.has_tokens:
            raise OSError("the issuer is down")
        return "t0ken"

    async def connect(self) -> None:
        self.is_connected = True

    def close(self, *_: object) -> None:
        self.is_connected = False

    def send(self, request: object, *_: object) -> Any:
        if not self.is_connected:
            raise KafkaConnectionError
        self.written.append(request)
        return self._respond()

    async def _respond(self) -> SimpleNamespace:
        await self.responding.wait()
        return SimpleNamespace(error_code=0, sasl_auth_bytes=self.challenge, session_lifetime_ms=1_000_000)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=0.0)
    for module in (connections, login_module):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


@pytest.fixture
async def broker(monkeypatch: pytest.MonkeyPatch) -> FakeBroker:
    broker = FakeBroker()
    for name in ("connect", "close", "send"):
        monkeypatch.setattr(AIOKafkaConnection, name, getattr(broker, name))
    # Connections of earlier tests must not look open, because they warn when the garbage collector finds them
    monkeypatch.setattr(AIOKafkaConnection, "connected", lambda self: self is broker.client and broker.is_connected)
    monkeypatch.setattr(sasl, "SaslHandShakeRequest", str)
    monkeypatch.setattr(sasl, "SaslAuthenticateRequest", bytes)
    return broker


@pytest.fixture
async def connection(broker: FakeBroker, clock: SimpleNamespace) -> AsyncIterator[AIOKafkaConnection]:
    section = {"mechanism": "OAUTHBEARER", "credentials": broker.token, "oauth_extensions": {"pool": "p-1"}}
    connection = await open_connection(read_settings("kafka://127.0.0.1", section).login, "127.0.0.1", 1)
    broker.client = connection
    yield connection
    connection.close()


EXCHANGE = ["OAUTHBEARER", b"n,,\x01auth=Bearer t0ken\x01pool=p-1\x01\x01"]


async def renewal_ends() -> None:
    await asyncio.gather(*(task for task in asyncio.all_tasks() if task.get_name() == "Kafka re-authentication"))


async def test_requests_wait_in_order_for_the_renewal_of_an_expired_session(
    broker: FakeBroker, connection: AIOKafkaConnection, clock: SimpleNamespace
) -> None:
    clock.now = 5000
    broker.responding.clear()
    cancelled, *others = [asyncio.ensure_future(connection.send(number)) for number in range(3)]
    await eventually(lambda: len(broker.written) > len(EXCHANGE))

    cancelled.cancel()
    broker.responding.set()
    while len(broker.written) < 2 * len(EXCHANGE):
        await asyncio.sleep(0)  # the next request must come before the held requests are written
    await asyncio.gather(*others, connection.send(3))

    assert broker.written == [*EXCHANGE, *EXCHANGE, 1, 2, 3]


async def test_a_session_is_used_to_its_end_while_there_is_no_token(
    broker: FakeBroker, connection: AIOKafkaConnection, clock: SimpleNamespace, caplog: pytest.LogCaptureFixture
) -> None:
    broker.has_tokens = False
    for seconds in (810, 900):
        clock.now = seconds
        await connection.send(seconds)
        await renewal_ends()
    assert "the issuer is down" in caplog.text

    clock.now = 990
    with pytest.raises(KafkaConnectionError):
        await connection.send(990)
    assert broker.written == [*EXCHANGE, 810, 900]


async def test_a_connection_is_closed_if_its_renewal_is_rejected(
    broker: FakeBroker, connection: AIOKafkaConnection, clock: SimpleNamespace
) -> None:
    broker.challenge = b'{"status": "invalid_token"}'
    clock.now = 990

    with pytest.raises(KafkaConnectionError):
        await connection.send("request")

    assert broker.written == [*EXCHANGE, *EXCHANGE, b"\x01"]
