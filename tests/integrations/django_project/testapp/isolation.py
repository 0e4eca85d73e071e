"""The programs of `test_isolation.py`. They run a function in each kind of handler, one message at a time."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial

import django
from anyio.from_thread import start_blocking_portal
from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created
from django.urls import get_script_prefix, get_urlconf, set_script_prefix, set_urlconf
from django.utils import timezone, translation
from pydantic import BaseModel
from testapp.models import Note

from reliamq import Backoff, Saga, SagaContext
from reliamq.django import app, outbox
from reliamq.testing import run_sync
from tests.support.outbox import running
from tests.support.waiting import wait_until

KINDS = ["transaction", "saga", "lease", "repeatable", "batch", "async"]
GROUP = "isolation"


class Job(BaseModel):
    number: int


topics = {kind: app.topic(f"isolation-{kind}", Job, key=lambda job: "a") for kind in (*KINDS, "loop", "receipts")}
functions: list[Callable[[], object]] = []
outcomes: dict[int, object] = {}
receipts: list[int] = []
saga = Saga(GROUP, Job)
handler = partial(app.handler, group=GROUP, concurrency=1, retry=Backoff(first=timedelta(milliseconds=1)))


def call(job: Job) -> None:
    outcomes[job.number] = functions[job.number]()


for effects in ("transaction", "lease", "repeatable"):
    handler(topics[effects], effects=effects)(call)


@handler(topics["batch"], effects="repeatable")
def call_batch(jobs: list[Job]) -> None:
    for job in jobs:
        call(job)


@handler(topics["async"], effects="repeatable")
async def call_in_thread(job: Job) -> None:
    await sync_to_async(call)(job)


@handler(topics["loop"], effects="repeatable")
async def call_in_loop(job: Job) -> None:
    call(job)


@handler(topics["receipts"], effects="repeatable")
async def collect(job: Job) -> None:
    receipts.append(job.number)


@saga.start(topics["saga"], id=lambda job: str(job.number))
def call_in_step(job: Job, context: SagaContext) -> Job:
    call(job)
    return job


app.include_saga(saga)

if django.VERSION >= (6, 0):
    from django.tasks import task

    KINDS.append("task")

    @task
    def call_in_task(number: int) -> None:
        call(Job(number=number))


@contextmanager
def worker() -> Iterator[Callable[..., object]]:
    """Run a worker and a relay, and yield a function that calls its argument in a handler, and returns the result."""

    def in_handler(kind: str, function: Callable[[], object]) -> object:
        number = len(functions)
        functions.append(function)
        if kind == "task":
            call_in_task.enqueue(number)
        else:
            portal.call(topics[kind].publish, Job(number=number))
        wait_until(lambda: number in outcomes)
        return outcomes[number]

    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(app),
        portal.wrap_async_context_manager(running(app.run_worker)),
        portal.wrap_async_context_manager(running(app.run_relay)),
    ):
        yield in_handler


def forward(execute: Callable[..., object], *arguments: object) -> object:
    return execute(*arguments)


def replace_wrapper() -> None:
    connections["other"] = connections.create_connection("default")


def change_locals() -> None:
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    set_urlconf("tenant.urls")
    set_script_prefix("/tenant/")


CHANGES = [
    change_locals,
    replace_wrapper,
    lambda: setattr(connection, "_tenant", "globex"),
    lambda: setattr(connection, "force_debug_cursor", True),
    lambda: setattr(connection, "settings_dict", connection.settings_dict | {"TENANT": "globex"}),
    lambda: connection.execute_wrappers.append(forward),
]


def read_state() -> object:
    return (
        (translation.get_language(), timezone.get_current_timezone_name(), get_urlconf(), get_script_prefix()),
        (hasattr(connection, "_tenant"), connection.force_debug_cursor, "TENANT" in connection.settings_dict),
        (forward in connection.execute_wrappers, connections["other"].alias),
    )


def check_state() -> None:
    seen = []

    def read_and_change(change: Callable[[], object]) -> None:
        seen.append(read_state())
        change()

    def fail_twice() -> None:
        for change in CHANGES:
            change()
        if len(seen) < 3:
            raise RuntimeError("the attempt fails")

    def query_after_commit() -> None:
        connection.execute_wrappers.append(forward)
        transaction.on_commit(lambda: seen.append(Note.objects.count()))

    with worker() as in_handler:
        in_handler("transaction", query_after_commit)
        wait_until(lambda: seen)

        for kind in (*KINDS, "loop"):
            seen.clear()
            if kind not in ("saga", "task"):  # their retries are slow
                in_handler(kind, partial(read_and_change, fail_twice))
            for change in CHANGES * 2:
                in_handler(kind, partial(read_and_change, change))

            assert set(seen) == {read_state()}, (kind, set(seen))


def count_connections() -> int:
    """Return how many connections 20 handlers use, if a receiver of `connection_created` changes the wrapper."""

    def set_up(connection: object, **_: object) -> None:
        connection.set_up_for = connection.connection

    def query() -> object:
        with transaction.atomic():
            Note.objects.create(text="")
        assert connection.set_up_for is connection.connection
        return connection.connection

    connection_created.connect(set_up)
    with worker() as in_handler:
        return len({in_handler("transaction", query) for _ in range(20)})


def check_tenants() -> None:
    def write(text: str) -> None:
        with transaction.atomic():
            Note.objects.create(text=text)
            outbox.add(topics["receipts"], Job(number=len(functions)))

    def write_for_tenant(include_public: bool) -> None:
        connection.set_schema("globex", include_public)
        write("globex")

    with worker() as in_handler:
        for kind in KINDS:
            for include_public in (True, False):
                in_handler(kind, partial(write_for_tenant, include_public))
                in_handler(kind, partial(write, "public"))

        in_handler("loop", lambda: connection.set_schema("globex"))
        assert in_handler("loop", lambda: connection.schema_name) == "public"
        wait_until(lambda: len(set(receipts)) == 4 * len(KINDS))

    # During a rolling upgrade, the order of a key depends on taking the same locks as 0.3
    with transaction.atomic(), connection.cursor() as cursor:
        write("rolled back")
        cursor.execute("SELECT classid::bigint FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()")
        assert sorted(cursor.fetchall()) == [(0x524C4D51,), (0x524C4D52,)]
        transaction.set_rollback(True)


def check_tenants_in_harness() -> None:
    seen = []

    def switch() -> None:
        seen.append(connection.schema_name)
        connection.set_schema("initech")

    @handler(app.topic("isolation-steps", Job), effects="repeatable")
    async def switch_and_read(job: Job) -> None:
        await sync_to_async(switch)()
        assert await sync_to_async(lambda: connection.schema_name)() == "initech"

    functions.append(switch)  # `Job(number=0)` calls it
    connection.set_schema("globex")
    with transaction.atomic(), run_sync(app) as stage:
        for kind in (*KINDS, "steps"):
            if kind == "task":
                call_in_task.enqueue(0)
            else:
                stage.publish(app.topics[f"isolation-{kind}"], Job(number=0))
        stage.drain()

        assert seen == ["public"] * (len(KINDS) + 1), seen
        assert connection.schema_name == "globex"
