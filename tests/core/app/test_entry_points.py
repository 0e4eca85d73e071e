"""Every startup check refuses every entry point that it protects, and no other."""

from __future__ import annotations

import gc
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import anyio
import pytest
from sqlalchemy import make_url
from starlette.applications import Starlette

from reliamq import ConfigurationError, DurabilityError, Reliamq, sync
from reliamq.app.entry_point import Role
from reliamq.app.startup import STEPS, Step
from reliamq.cli.commands import relay as relay_command
from reliamq.cli.runner import serve
from reliamq.operations.environments.marking import mark_servers
from reliamq.starlette import attach
from tests.support.outbox import running
from tests.support.services import Order, Service, broker_in
from tests.support.tenants import sql
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

# What an entry point does. A check protects some of these
OPENS = "opens"
WORKS = "works"
RELAYS = "relays"
EVERYTHING = {OPENS, WORKS, RELAYS}
BILLING = {"handles": ["billing"]}


# --- entry points ----------------------------------------------------------------------------------------------------


async def until_ready(app: Reliamq, run: Callable[[anyio.Event], Awaitable[None]], stop: anyio.Event | None = None):
    """Run a worker or a relay until it is ready, or raise its refusal."""
    stop = stop or anyio.Event()

    async def stop_when_ready() -> None:
        await eventually(lambda: app.health().started and app.health().ready, describe=app.health)
        stop.set()

    refusal = None
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(stop_when_ready)
        try:
            await run(stop)
        except (ConfigurationError, DurabilityError) as error:
            refusal = error
        tasks.cancel_scope.cancel()

    if refusal is not None:
        raise refusal


async def publish_synchronously(service: Service) -> None:
    try:
        await anyio.to_thread.run_sync(sync.publish, service.app, service.orders, Order(number=100))
    finally:
        await anyio.to_thread.run_sync(sync.close)


async def standalone(method: str, service: Service) -> None:
    await until_ready(service.app, getattr(service.app, method))


async def inner(method: str, service: Service) -> None:
    async with service.app:
        await standalone(method, service)


async def command(work: Callable[[Reliamq, anyio.Event], Awaitable[None]], service: Service) -> None:
    """Do what `reliamq run` and `reliamq relay` do in the process of a worker or a relay."""
    try:
        await serve(service.app, partial(until_ready, service.app, partial(work, service.app)))
    except ExceptionGroup as group:
        raise group.exceptions[0] from None
    finally:
        gc.unfreeze()


async def web_server(service: Service) -> None:
    web = Starlette()
    attach(web, service.app, worker="here", relay="here")

    def find_failure() -> str | None:
        return next((reason for reason in service.app.health().not_ready if "[startup-failed]" in reason), None)

    async with web.router.lifespan_context(web):
        await eventually(find_failure)
        failure = find_failure()
    raise ConfigurationError(failure)  # the server logs the error, and keeps serving requests


ENTRY_POINTS = {
    "async with": (Service.start, {OPENS}),
    "sync.publish": (publish_synchronously, {OPENS}),
    "run_worker": (partial(standalone, "run_worker"), {WORKS}),
    "run_relay": (partial(standalone, "run_relay"), {RELAYS}),
    "async with, run_worker": (partial(inner, "run_worker"), {OPENS, WORKS}),
    "async with, run_relay": (partial(inner, "run_relay"), {OPENS, RELAYS}),
    "reliamq run": (partial(command, Reliamq.run_worker), {OPENS, WORKS}),
    "reliamq relay": (partial(command, relay_command.run_relay), {OPENS, RELAYS}),
    "web server": (web_server, EVERYTHING),
}


# --- hazards ---------------------------------------------------------------------------------------------------------


class Hazards:
    """Each method prepares one hazard, and returns a service that has not started yet."""

    def __init__(self, folder: Path, request: pytest.FixtureRequest, stack: AsyncExitStack) -> None:
        self._folder = folder
        self._request = request
        self._stack = stack

    async def _deploy(self, **options) -> Service:
        """Run a first version, which handles one message."""
        service = Service(self._folder, **options)
        await service.publish([1])
        await service.work()
        return service

    async def new_check(self) -> Service:
        """One function and one line in the list are enough."""

        def refuse(entry) -> None:
            raise ConfigurationError("the new check has failed")

        await self._deploy(**BILLING)
        steps = [Step("new", Role.PROCESS, refuse), *STEPS]
        self._request.getfixturevalue("monkeypatch").setattr("reliamq.app.startup.STEPS", steps)
        return Service(self._folder, **BILLING)

    async def too_few_open_files(self) -> Service:
        await self._deploy(**BILLING)
        patch = self._request.getfixturevalue("monkeypatch").setattr
        patch("reliamq.brokers.open_files.open_file_limit", lambda: 1)
        patch("reliamq.brokers.open_files._connections_per_subscription", lambda backend: 1)  # as if it were networked
        return Service(self._folder, **BILLING)

    async def short_inbox_window(self) -> Service:
        await self._deploy(**BILLING)
        return Service(self._folder, **BILLING, worker={"processed_window": 60})

    async def reconciling_without_sent_rows(self) -> Service:
        await self._deploy(**BILLING)
        return Service(self._folder, **BILLING, reconcile={"every": 60})

    async def _marked(self, **other_server) -> Service:
        await mark_servers((await self._deploy(**BILLING, environment="production")).app)
        return Service(self._folder, **BILLING, environment="staging", **other_server)

    async def marked_database(self) -> Service:
        return await self._marked(broker=broker_in(self._folder, "staging"))

    async def marked_broker(self) -> Service:
        return await self._marked(name="staging")

    async def weak_broker(self) -> Service:
        await self._deploy(**BILLING)
        return Service(self._folder, **BILLING, durability="replicated")

    async def weak_second_broker(self) -> Service:
        options = {"broker": "second", "durability": "replicated"}
        return Service(
            self._folder, **BILLING, topic_options=options, brokers={"second": broker_in(self._folder, "second")}
        )

    async def unsent_rows_in_former_tables(self) -> Service:
        former = await self._deploy(**BILLING)
        async with former.app:
            await former.add([2])

        changed = Service(self._folder, **BILLING, tables={"prefix": "shop_"})
        await changed.app.create_tables()
        return changed

    async def migration_to_the_same_broker(self) -> Service:
        await self._deploy(**BILLING)
        (self._folder / "alias").symlink_to(self._folder)
        return Service(self._folder, **BILLING, previous_broker=broker_in(self._folder / "alias"))

    async def read_only_saga_tables(self) -> Service:
        url = self._request.getfixturevalue("postgresql_url")
        await self._deploy(sagas=["checkout"], database=url)

        user = f"user_{uuid.uuid4().hex[:8]}"
        grant = f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {user}"
        await sql(url, f"CREATE USER {user}", grant, f"REVOKE INSERT ON reliamq_saga FROM {user}")
        self._stack.push_async_callback(sql, url, f"DROP OWNED BY {user}", f"DROP USER {user}")

        limited = make_url(url).set(username=user, password=None).render_as_string(hide_password=False)
        return Service(self._folder, sagas=["checkout"], database=limited)

    async def renamed_saga(self) -> Service:
        await self._deploy(sagas=["checkout"])
        await Service(self._folder, sagas=["purchase"]).start()  # a web process has declared the new group
        return Service(self._folder, sagas=["purchase"])

    async def inbox_in_another_schema(self) -> Service:
        url = self._request.getfixturevalue("postgresql_url")
        await self._deploy(**BILLING, database=url)

        changed = Service(self._folder, **BILLING, database=url, tables={"schema": "shop"})
        await changed.app.create_tables()
        return changed

    async def schedule_of_another_service(self) -> Service:
        def create(name: str) -> Service:
            service = Service(self._folder, name, **BILLING, source="shop")

            @service.app.every("0 0 * * *", missed="skip", effects="repeatable")
            async def cleanup() -> None:
                pass

            return service

        owner = create("owner")
        await self._stack.enter_async_context(owner.running())
        await eventually(lambda: owner.app.health().ready)

        other = create("other")
        await other.app.create_tables()
        return other


def check(hazard: Callable, step: str, protects: set[str], error: str, *, is_slow: bool = False):
    marks = [pytest.mark.full("core"), pytest.mark.server] if is_slow else []
    return pytest.param(hazard, step, protects, error, id=hazard.__name__, marks=marks)


CHECKS = [
    check(Hazards.new_check, "new", EVERYTHING, "the new check has failed"),
    check(Hazards.too_few_open_files, "open-files", {WORKS}, "but its limit is 1"),
    check(Hazards.short_inbox_window, "handlers", {OPENS, WORKS}, "could take effect twice"),
    check(Hazards.reconciling_without_sent_rows, "settings", EVERYTHING, "sent rows are not kept"),
    check(Hazards.marked_database, "environment", EVERYTHING, "database .* belongs to environment 'production'"),
    check(Hazards.marked_broker, "brokers", EVERYTHING, "broker .* belongs to environment 'production'"),
    check(Hazards.weak_broker, "brokers", EVERYTHING, "would lose messages"),
    check(Hazards.weak_second_broker, "brokers", EVERYTHING, "would lose messages"),
    check(Hazards.unsent_rows_in_former_tables, "deployment-state", EVERYTHING, "1 unsent message"),
    check(Hazards.migration_to_the_same_broker, "distinct-brokers", EVERYTHING, "lead to the same broker"),
    check(Hazards.read_only_saga_tables, "saga-tables", {OPENS, WORKS}, "lacks a permission", is_slow=True),
    check(Hazards.renamed_saga, "renamed-sagas", {WORKS}, "saga 'purchase' is new"),
    check(Hazards.inbox_in_another_schema, "new-inbox", {WORKS}, "1 processed id", is_slow=True),
    check(Hazards.schedule_of_another_service, "schedule-owners", {WORKS}, "its own name", is_slow=True),
]

NOT_CHECKS = {
    # They open something, and raise only its errors
    *("lifespan", "serializers", "transactions", "connections", "tables", "locks", "publisher", "relay", "consumers"),
    *("providers", "consumer-schemas", "databases", "features", "jobs", "inbox", "dead-letters", "checkpoints"),
    # They record, warn, or watch in the background
    *("telemetry", "schedule-topics", "keys", "group-records", "packet-limit", "worker-record", "handled-types"),
    *("new-marks", "other-relays", "other-databases", "registration", "retired-groups", "routes"),
}


def test_every_step_is_crossed_with_the_entry_points_unless_it_is_no_check():
    assert {"new", *(step.name for step in STEPS)} == {each.values[1] for each in CHECKS} | NOT_CHECKS


def entry_points():
    """Those that open the application first share most of its steps, so `make test` runs the others."""
    return [pytest.param(name, marks=[] if name.startswith("run_") else pytest.mark.full) for name in ENTRY_POINTS]


@asynccontextmanager
async def prepared(hazard: Callable, folder: Path, request: pytest.FixtureRequest) -> AsyncIterator[Service]:
    async with AsyncExitStack() as stack:
        yield await hazard(Hazards(folder, request, stack))


@pytest.mark.parametrize("entry_point", entry_points())
@pytest.mark.parametrize(("hazard", "step", "protects", "error"), CHECKS)
async def test_a_check_refuses_the_entry_points_that_it_protects(
    tmp_path, request, hazard, step, protects, error, entry_point
):
    start, activities = ENTRY_POINTS[entry_point]

    async with prepared(hazard, tmp_path, request) as service:
        if activities & protects:
            with pytest.raises((ConfigurationError, DurabilityError), match=f"{error}|failed in the step '{step}'"):
                await start(service)
            assert service.handled == []
        else:
            await start(service)


# --- standalone workers and relays -----------------------------------------------------------------------------------


async def test_a_standalone_relay_keeps_the_rows_that_a_weak_broker_could_lose(tmp_path):
    producer = Service(tmp_path, **BILLING)
    async with producer.app:
        await producer.add(range(5))

    app = Service(tmp_path, **BILLING, durability="replicated").app
    with pytest.raises(DurabilityError):
        await until_ready(app, app.run_relay)

    assert app.health().not_ready == ("the relay: its startup has failed in the step 'brokers' [startup-failed]",)
    assert (await producer.app.status()).outbox.waiting == 5


async def test_a_standalone_worker_and_relay_declare_their_topics_and_do_not_enter_the_lifespan(tmp_path):
    def lifespan(app):
        pytest.fail("the caller may have entered it")

    await Service(tmp_path).app.create_tables()
    service = Service(tmp_path, **BILLING, app_options={"lifespan": lifespan})

    async with running(service.app.run_worker, service.app.run_relay):
        await eventually(lambda: service.app.health().started and service.app.health().ready)
        assert not service.app.is_open

        producer = Service(tmp_path)
        async with producer.app:
            await producer.add([1])
        await eventually(lambda: service.handled == [1])


@pytest.mark.full("core")
async def test_missing_saga_tables_delay_only_a_standalone_worker_that_runs_a_saga(tmp_path, postgresql_url):
    def create() -> Service:
        return Service(tmp_path, **BILLING, sagas=["checkout"], database=postgresql_url)

    await Service(tmp_path, **BILLING, database=postgresql_url).publish([1])
    billing = create()
    checkout = create()
    waiting = "the worker of saga.checkout: it is starting, in the step 'saga-tables' [startup-step]"

    async with running(
        partial(billing.app.run_worker, groups=["billing"]), partial(checkout.app.run_worker, groups=["saga.checkout"])
    ):
        await eventually(lambda: billing.handled == [1] and waiting in checkout.app.health().not_ready)

        await create().publish([2])  # opening the application creates the tables
        await eventually(lambda: 2 in checkout.handled)


async def test_an_application_opens_and_closes_beside_its_standalone_worker(tmp_path):
    service = Service(tmp_path, **BILLING)
    await service.start()

    async with running(service.app.run_worker):
        await service.publish([1])
        await service.publish([2])
        await eventually(lambda: sorted(service.handled) == [1, 2])
