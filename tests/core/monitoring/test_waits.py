"""Readiness names the current startup step, or the reason for waiting."""

from __future__ import annotations

import re
import socket
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import httpx
import pytest

import reliamq
from reliamq import BrokerUnavailable, Reliamq
from reliamq.app.startup import STEPS
from reliamq.asgi import Monitor
from reliamq.runtime.waits import Reason
from tests.support.outbox import running
from tests.support.servers.cluster import free_ports
from tests.support.servers.own_redis import PORTS
from tests.support.services import Service
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

SOURCE = Path(reliamq.__file__).parent
TROUBLESHOOTING = Path(__file__).parents[3] / "docs/operations/troubleshooting.md"


async def read_readiness(app: Reliamq) -> str:
    transport = httpx.ASGITransport(Monitor(app, metrics=False, web=False))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        return (await client.get("/readyz")).text


async def wait_for_readiness(app: Reliamq, text: str) -> None:
    async def has_text() -> bool:
        return await read_readiness(app) == f"{text}\n"

    await eventually(has_text, describe=app.health)


@pytest.fixture
def closed_port() -> int:
    return free_ports(1, PORTS)[0]


@pytest.mark.anyio
@pytest.mark.parametrize("role", ["worker", "relay"])
@pytest.mark.parametrize(("server", "step"), [("database", "environment"), ("broker", "brokers")])
async def test_a_standalone_process_names_the_step_that_waits_and_stops_there(
    tmp_path, closed_port, role, server, step
):
    urls = {"database": f"postgresql://127.0.0.1:{closed_port}/shop", "broker": f"redis://127.0.0.1:{closed_port}"}
    app = Service(tmp_path, handles=["billing"], **{server: urls[server]}).app

    async with running(getattr(app, f"run_{role}")):
        await wait_for_readiness(app, f"the {role}: it is starting, in the step '{step}' [startup-step]")
        assert app.health().live

    assert not app.health().ready


@pytest.mark.anyio
async def test_a_stop_interrupts_a_step_that_waits_for_a_silent_server(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        broker = f"redis://127.0.0.1:{silent.getsockname()[1]}?request_timeout_seconds=300"
        app = Service(tmp_path, handles=["billing"], broker=broker).app

        with anyio.fail_after(TIMEOUT_SECONDS):
            async with running(app.run_worker):
                await wait_for_readiness(app, "the worker: it is starting, in the step 'brokers' [startup-step]")


@pytest.mark.anyio
async def test_an_opening_application_names_its_step_and_keeps_a_failure_until_the_next_start(tmp_path, closed_port):
    may_continue = anyio.Event()

    @asynccontextmanager
    async def lifespan(app):
        await may_continue.wait()
        yield

    options = {"broker": f"redis://127.0.0.1:{closed_port}", "start_deadline": 0.1}
    service = Service(tmp_path, app_options={"lifespan": lifespan}, **options)

    async def fail_to_start() -> None:
        with pytest.raises(BrokerUnavailable):
            await service.start()

    for _ in range(2):
        may_continue = anyio.Event()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(fail_to_start)
            await wait_for_readiness(
                service.app, "the application: it is starting, in the step 'lifespan' [startup-step]"
            )
            may_continue.set()

        failure = "the application: its startup has failed in the step 'brokers' [startup-failed]"
        await wait_for_readiness(service.app, failure)


@pytest.mark.anyio
async def test_a_standalone_worker_stays_ready_while_its_application_opens_and_fails(tmp_path):
    readiness = []

    @asynccontextmanager
    async def lifespan(app):
        readiness.append(await read_readiness(app))
        raise ConnectionError("a client is down")
        yield

    await Service(tmp_path).app.create_tables()
    service = Service(tmp_path, handles=["billing"], app_options={"lifespan": lifespan})

    async with running(service.app.run_worker):
        await wait_for_readiness(service.app, "ok")
        await eventually(lambda: service.app._health._broker and service.app.health().ready)
        with pytest.raises(ConnectionError):
            await service.start()
        readiness.append(await read_readiness(service.app))

    assert readiness == ["ok\n", "ok\n"]


@pytest.mark.anyio
async def test_a_paused_group_is_a_wait_that_leaves_the_worker_ready(tmp_path):
    service = Service(tmp_path, handles=["billing", "mail"])

    def waits() -> list[str]:
        components = service.app._health._all_components()
        return [str(wait) for component in components for wait in component.current_waits()]

    async with service.running():
        await eventually(lambda: service.app.health().started and not waits())

        await service.app.pause("mail", by="ada")
        await eventually(lambda: waits() == ["topic 'orders', group 'mail': ada has paused it [group-paused]"])
        assert await read_readiness(service.app) == "ok\n"

        await service.app.resume("mail", by="ada")
        await eventually(lambda: not waits())


def test_the_troubleshooting_page_has_a_row_for_each_code_and_names_only_existing_steps():
    section = TROUBLESHOOTING.read_text().partition("## Why a process waits")[2].partition("## Error messages")[0]
    codes, _, steps = section.partition("### Startup steps")

    def first_column(table: str) -> set[str]:
        return set(re.findall("`([a-z-]+)`", " ".join(re.findall(r"^\| ([^|]+)", table, re.MULTILINE))))

    assert first_column(codes) == {reason.code for reason in Reason}
    assert {"brokers"} < first_column(steps) <= {step.name for step in STEPS}


def test_every_reason_has_a_check():
    sources = [path.read_text() for path in SOURCE.rglob("*.py") if path != SOURCE / "runtime/waits.py"]

    assert set(re.findall(r"\bReason\.([A-Z_]+)", "".join(sources))) == Reason.__members__.keys()
