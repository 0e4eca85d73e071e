"""The services on a broker, with their running processes and versions."""

from __future__ import annotations

import json
import os
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import ContextVar
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path

import anyio
import pytest

from reliamq import BrokerUnavailable, Reliamq, Settings
from reliamq.deployment.registry.processes import Process, read_registered_services
from reliamq.deployment.registry.snapshot import read_snapshot
from tests.core.deployment.declarations.support import Order, Version, events
from tests.support.memory_log import MemoryBroker
from tests.support.outbox import running
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

HOST = ContextVar("host", default="host")
VERSION = version("reliamq")
FROM_0_3 = {
    "service": "shop",
    "database_id": "",
    "role": "only",
    "partner": "",
    "topics": ["orders"],
    "groups": [["orders", "billing"]],
}


class System:
    """Applications on one broker, each of which has its own host name."""

    def __init__(self) -> None:
        self.error: Exception | None = None
        self.backend = MemoryBroker().backend(self._inject)
        self.backend.capabilities = replace(self.backend.capabilities, shared_between_processes=True)

    def _inject(self, operation: str, arguments: object) -> None:
        if self.error is not None:
            raise self.error

    @asynccontextmanager
    async def process(self, host: str, *roles: str, **settings: object) -> AsyncIterator[None]:
        HOST.set(host)
        shop = Version(Reliamq(Settings(source="shop", **settings), backend=self.backend), Order, [])
        async with shop.app, running(*(getattr(shop.app, f"run_{role}") for role in roles)):
            if not roles:
                await shop.publish(events(Order, 1))
            yield

    async def roles_by_host(self) -> dict[str, tuple[str, ...]]:
        (service,) = await read_registered_services(self.backend)
        return {process.name.partition(":")[0]: process.roles for process in service.processes}

    async def store(self, key: str, age: float = 0.0, **fields: object) -> None:
        """Add a registration in the format of version 0.3, or change the fields of an existing one."""
        async with self.backend.metadata() as metadata:
            entry = (await metadata.read()).get(f"presence/{key}")
            value = (json.loads(entry.value) if entry else FROM_0_3) | fields | {"written_at": time.time() - age}
            assert await metadata.write(
                f"presence/{key}", json.dumps(value).encode(), revision=entry.revision if entry else 0
            )


@pytest.fixture
def system(virtual_time: None, monkeypatch: pytest.MonkeyPatch) -> System:
    monkeypatch.setattr("socket.gethostname", HOST.get)
    return System()


async def test_each_process_is_listed_once_with_its_roles(system: System, tmp_path: Path) -> None:
    roles = {"a": ("relay", "worker"), "b": ("worker",), "c": ("relay",), "d": ()}
    async with AsyncExitStack() as stack:
        for host, own in roles.items():
            process = system.process(host, *own, database=f"sqlite:///{tmp_path}/shop.db", relay={"poll": 5})
            await stack.enter_async_context(process)
        await anyio.sleep(15)

        assert await system.roles_by_host() == roles | {"d": ("publisher",)}


async def test_a_stopped_process_disappears_and_a_stopped_service_remains(system: System) -> None:
    async with system.process("a", "worker"):
        async with system.process("b", "worker"):
            await anyio.sleep(15)
            assert list(await system.roles_by_host()) == ["a", "b"]
        await anyio.sleep(120)
        assert list(await system.roles_by_host()) == ["a"]

    await anyio.sleep(21)
    (shop,) = await read_registered_services(system.backend)
    assert (shop.is_live, shop.processes, shop.groups) == (False, (), (("orders", "billing"),))

    async with system.process("c", "worker"):
        await anyio.sleep(5)
        assert list(await system.roles_by_host()) == ["c"]


@pytest.mark.full
@pytest.mark.parametrize("stagger", [0.0, 0.37])
@pytest.mark.parametrize("count", [3, 10, 50])
async def test_many_processes_have_a_stable_list_and_few_writes(system: System, count: int, stagger: float) -> None:
    async with AsyncExitStack() as stack:
        for number in range(count):
            await stack.enter_async_context(system.process(f"web-{number}"))
            await anyio.sleep(stagger)
        await anyio.sleep(90)

        listed = await system.roles_by_host()
        assert len(listed.keys() - {""}) == min(count, 10)
        assert ("" in listed) == (count > 10)

        revisions = set()
        for _ in range(1200):
            await anyio.sleep(0.25)
            snapshot = await read_snapshot(system.backend)
            (entry,) = snapshot.registrations.values()
            revisions.add(entry.revision)
            assert snapshot.age_of(entry) < 12
            assert await system.roles_by_host() == listed

        assert len(revisions) < 300 / 4


async def test_version_0_3_is_listed_beside_this_one(system: System) -> None:
    async with system.process("a", "worker"):
        await anyio.sleep(5)
        await system.store("old")
        (shop,) = await read_registered_services(system.backend)

    assert shop.processes == (Process(f"a:{os.getpid()}", ("worker",), VERSION), Process("", ("worker",), "0.3"))


async def test_only_an_unrelated_database_makes_another_service(system: System) -> None:
    await system.store("before-restore", age=60, database_id="a-1")
    await system.store("after-restore", database_id="a-2")
    await system.store("database-down")
    await system.store("unrelated", age=60, database_id="b-1")

    services = await read_registered_services(system.backend)

    assert [(service.database_id, service.is_live) for service in services] == [("a-2", True), ("b-1", False)]


@pytest.mark.parametrize("lines", [7, [None, ["x"], ["x", [], "1", "now"], ["x", [], "1", -1e9]]])
async def test_a_malformed_roster_is_replaced(system: System, lines: object) -> None:
    async with system.process("a"):
        await anyio.sleep(2)
        (key,) = (await read_snapshot(system.backend)).registrations
        await system.store(key, processes=lines)
        await anyio.sleep(30)

        assert list(await system.roles_by_host()) == ["a"]


async def test_an_outage_is_raised_and_a_backend_without_metadata_has_no_services(system: System) -> None:
    system.error = BrokerUnavailable(system.backend.url, "it is down")
    with pytest.raises(BrokerUnavailable):
        await read_registered_services(system.backend)

    assert await read_registered_services(Reliamq(Settings(broker="memory://")).backend) == []


@pytest.mark.full
@pytest.mark.parametrize("is_migrating", [False, True])
async def test_a_process_on_two_brokers_is_listed_once(tmp_path: Path, is_migrating: bool) -> None:
    other = f"embedded:///{tmp_path}/other.db"
    second = {"previous_broker": other} if is_migrating else {"brokers": {"other": other}}
    shop = Version(Reliamq(Settings(source="shop", broker=f"embedded:///{tmp_path}/main.db", **second)), Order, [])
    shop.app.topic("refunds", Order, groups=["ledger"], broker=None if is_migrating else "other")

    async def is_listed() -> bool:
        services = await read_registered_services(shop.app.backend)
        return [(service.topics, len(service.processes)) for service in services] == [(("orders", "refunds"), 1)]

    async with shop.working():
        await eventually(is_listed)
