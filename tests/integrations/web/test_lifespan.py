"""The lifespan of a web application opens the application, and runs its worker and its relay."""

import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import anyio
import litestar.datastructures
import pytest
import starlette.datastructures
from fastapi import FastAPI

from reliamq import ConfigurationError, Reliamq
from reliamq.fastapi import attach
from reliamq.outbox import SqlOutboxStore
from reliamq.testing import run
from tests.integrations.web.shops import ORDERS, Placed, Shop, make_shop
from tests.support.local_app import working
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


def recording_shop(framework: str, app: Reliamq, events: list[str], **options: Any) -> Shop:
    """Return a shop whose lifespan and whose slow handler append to `events`."""
    state = litestar.datastructures.State if framework == "litestar" else starlette.datastructures.State

    @asynccontextmanager
    async def lifespan(api: Any) -> AsyncIterator[dict[str, str]]:
        async with app.transaction() as session:
            await session.run_sync(lambda plain: ORDERS.create(plain.connection(), checkfirst=True))
        events.append("begin")
        yield {"currency": "EUR"}
        events.append(f"end, open: {app.is_open}")

    shop = make_shop(framework, app, lifespan=lifespan, **options)

    @app.handler(shop.topic, group="billing", effects="repeatable")
    async def bill(placed: Placed, shared: state) -> None:
        events.append(f"billing in {shared.currency}")
        await anyio.sleep(0.1)
        events.append("billed")

    return shop


ALL_EVENTS = ["begin", "billing in EUR", "billed", "end, open: True"]


@pytest.mark.full
async def test_worker_and_relay_run_inside_the_users_lifespan_and_stop_cleanly(framework: str, app: Reliamq) -> None:
    events: list[str] = []
    async with recording_shop(framework, app, events, worker="here").served() as client:
        await client.post("/async/1/ok")
        await eventually(lambda: len(events) > 1)

    assert (events, app.is_open) == (ALL_EVENTS, False)


@pytest.mark.full
async def test_a_separate_worker_runs_the_lifespan_to_get_its_state(
    framework: str, app: Reliamq, caplog: pytest.LogCaptureFixture
) -> None:
    events: list[str] = []
    shop = recording_shop(framework, app, events, worker="apart")
    async with working(app):
        await shop.topic.publish(Placed(number=1))
        await eventually(lambda: len(events) > 1)

    assert (events, "already open" in caplog.text) == (ALL_EVENTS, False)


async def test_a_separate_worker_skips_a_lifespan_that_no_handler_needs(app: Reliamq) -> None:
    shop = make_shop("fastapi", app, lifespan=lambda api: pytest.fail("the lifespan has run"))

    @app.handler(shop.topic, group="billing", effects="repeatable")
    async def bill(placed: Placed) -> None: ...

    async with run(app) as stage:
        await stage.publish(shop.topic, Placed(number=1))
        await stage.settled()


@pytest.mark.full
@pytest.mark.parametrize(("worker", "warns"), [(None, True), ("apart", False)])
async def test_handlers_without_a_worker_cause_a_warning_unless_the_worker_is_separate(
    framework: str, worker: str | None, warns: bool, app: Reliamq, caplog: pytest.LogCaptureFixture
) -> None:
    async with recording_shop(framework, app, [], worker=worker, relay="apart").served():
        assert not app.health().started

    assert ("this process does not run them" in caplog.text) == warns


@pytest.mark.full
async def test_the_lifespan_starts_nothing_in_the_test_harness(framework: str, app: Reliamq) -> None:
    shop = recording_shop(framework, app, [], worker="here")
    async with run(app) as stage:
        async with shop.served() as client:
            await client.post("/async/1/ok")
            assert not app.health().started
        assert (app.is_open, len(stage.outbox)) == (True, 1)


@pytest.mark.full
async def test_a_crashed_worker_is_logged_fails_readiness_and_restarts(
    app: Reliamq, caplog: pytest.LogCaptureFixture
) -> None:
    events: list[str] = []
    shop = recording_shop("fastapi", app, events, worker="here")
    app.provide(float, lambda: 1 / len(events[1:]))

    async with shop.served() as client:
        await eventually(lambda: "the worker crashed" in caplog.text)
        assert ("ZeroDivisionError" in caplog.text, bool(app.health().not_ready)) == (True, True)
        events.append("fixed")
        await client.post("/publish/1")
        await eventually(lambda: "billed" in events and not app.health().not_ready)


@pytest.mark.full
async def test_a_crashed_relay_is_logged_fails_readiness_and_sends_its_backlog_after_the_restart(
    app: Reliamq, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    events: list[str] = []
    async with recording_shop("fastapi", app, events, worker="here").served() as client:
        with monkeypatch.context() as broken:
            broken.setattr(SqlOutboxStore, "claim", lambda *arguments, **options: 1 / 0)
            await eventually(lambda: "the relay crashed" in caplog.text)
            assert "ZeroDivisionError" in caplog.text
            assert any(reason.startswith("the relay") for reason in app.health().not_ready)
            assert (await client.post("/async/1/ok")).status_code == 200
        await eventually(lambda: "billed" in events and app.health().ready)

    assert events == ALL_EVENTS


@pytest.mark.full
async def test_a_lifespan_that_starts_nothing_because_the_application_is_open_warns(
    framework: str, app: Reliamq, caplog: pytest.LogCaptureFixture
) -> None:
    shop = recording_shop(framework, app, [], worker="here")
    async with app, shop.served():
        assert [record.levelname for record in caplog.records if "already open" in record.getMessage()] == ["WARNING"]


async def test_a_worker_without_handlers_is_refused_at_the_start(app: Reliamq) -> None:
    api = make_shop("fastapi", app, worker="here").api

    with pytest.raises(ConfigurationError, match="has no handlers"):
        await api.router.lifespan_context(api).__aenter__()


@pytest.mark.parametrize("wrong", [{"worker": True}, {"relay": None}, {"tenant": "acme"}, {"tenant": str}])
def test_an_invalid_option_is_reported(framework: str, wrong: dict[str, Any], app: Reliamq) -> None:
    with pytest.raises(ConfigurationError, match=f"^{next(iter(wrong))} must be"):
        make_shop(framework, app, **wrong)


def test_arguments_in_the_wrong_order_and_a_second_attachment_are_refused(app: Reliamq) -> None:
    attach(api := FastAPI(), app)
    with pytest.raises(ConfigurationError, match="api must be a FastAPI"):
        attach(app, api)
    with pytest.raises(ConfigurationError, match="already"):
        attach(api, app)


@pytest.mark.full
def test_a_missing_framework_names_its_extra_and_sync_code_loads_no_sqlalchemy() -> None:
    program = """
import sys, reliamq.sync
print("sqlalchemy" in sys.modules)
for name in ("fastapi", "litestar", "starlette"):
    sys.modules[name] = None
    try:
        __import__(f"reliamq.{name}")
    except ModuleNotFoundError as error:
        print(str(error).split()[-1])
"""
    output = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout

    assert output.split() == ["False", "'reliamq[fastapi]'", "'reliamq[litestar]'", "'reliamq[starlette]'"]
