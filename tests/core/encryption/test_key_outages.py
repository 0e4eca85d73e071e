"""A source of keys that fails is an outage, and says nothing about whether a key exists."""

from __future__ import annotations

from datetime import timedelta

import anyio
import pytest

from reliamq import ConfigurationError, Settings
from reliamq.encryption import Keyring
from tests.core.encryption.test_encrypted_topics import NEW, OLD, Service
from tests.core.topics.support import dead_letters_of
from tests.support.local_app import Order, working
from tests.support.memory_log import MemoryBroker
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]
UNKNOWN_TIMEOUT = timedelta(seconds=20)


class KeyService:
    def __init__(self) -> None:
        self.keys = {"a": OLD}
        self.is_down = False

    def __call__(self) -> dict[str, bytes]:
        if self.is_down:
            raise ConnectionError
        return self.keys


def service_with(source: KeyService) -> Service:
    settings = Settings(worker={"unknown_patience": UNKNOWN_TIMEOUT})
    return Service(Keyring(source), settings, backend=MemoryBroker().backend())


async def publish_with_new_key(service: Service, number: int) -> None:
    await service.app.publish(Service(Keyring({"b": NEW})).orders.message(Order(number=number)))


@pytest.mark.full
@pytest.mark.parametrize("has_key", [True, False])
async def test_messages_wait_in_order_until_the_source_answers(has_key: bool, caplog: pytest.LogCaptureFixture) -> None:
    source = KeyService()
    service = service_with(source)

    async with working(service.app):
        await service.orders.publish(Order(number=1))
        await eventually(lambda: service.handled)
        source.is_down = True
        await publish_with_new_key(service, 2)
        await service.orders.publish(Order(number=3))
        await anyio.sleep(3 * UNKNOWN_TIMEOUT.total_seconds())

        assert (service.handled, await dead_letters_of(service.app)) == ([1], [])
        assert "it raised ConnectionError" in caplog.text

        source.keys = {"a": OLD, "b": NEW} if has_key else {"a": OLD}
        source.is_down = False
        await anyio.sleep(2 * UNKNOWN_TIMEOUT.total_seconds())

        assert service.handled == ([1, 2, 3] if has_key else [1, 3])
        assert len(await dead_letters_of(service.app)) == (0 if has_key else 1)


async def test_a_worker_starts_when_the_source_recovers() -> None:
    source = KeyService()
    source.keys = {"b": NEW}
    source.is_down = True
    service = service_with(source)

    async with working(service.app):
        await publish_with_new_key(service, 1)
        await anyio.sleep(10)
        source.is_down = False
        await eventually(lambda: service.handled == [1])


async def test_a_worker_waits_for_the_source_only_until_the_start_deadline() -> None:
    source = KeyService()
    source.is_down = True
    app = service_with(source).app

    async with app:
        with pytest.raises(ConfigurationError, match="it raised ConnectionError"):
            await app.run_worker(anyio.Event())
