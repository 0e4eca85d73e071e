"""The base class with an empty database and broker, and helpers that run a relay and a worker in this process."""

import itertools
import logging
from collections.abc import Callable
from unittest import mock

import anyio
import anyio.to_thread
from django.conf import settings
from django.db import connections
from django.test import TransactionTestCase
from sqlalchemy import Executable, delete
from testapp.models import Note

from reliamq.app.metadata import metadata_for
from reliamq.backends import open_backend
from reliamq.database import open_sync_engine
from reliamq.django import app
from tests.support.waiting import eventually

TABLES = {
    table.name.removeprefix(app.settings.tables.prefix): table
    for table in metadata_for(app.settings.tables).sorted_tables
}
_numbers = itertools.count()
logging.getLogger("reliamq").addHandler(logging.NullHandler())


class Case(TransactionTestCase):
    databases = "__all__"

    def setUp(self) -> None:
        self.use_broker(f"embedded:///{settings.BASE_DIR}/broker-{next(_numbers)}.db")
        self.addCleanup(sql, *(delete(TABLES[name]) for name in ("outbox", "processed", "lease", "history_event")))

    def use_broker(self, url: str | None) -> None:
        self.enterContext(
            mock.patch.object(app._infrastructure, "settings", app.settings.model_copy(update={"broker": url}))
        )
        self.enterContext(mock.patch.object(app._infrastructure, "backend", url and open_backend(url, {})))


def database_with(**values: object) -> mock._patch_dict:
    return mock.patch.dict(connections[app.alias].settings_dict, values)


def sql(*statements: Executable) -> list:
    """Commit statements on another connection than Django's, and return the rows of the last one."""
    with open_sync_engine(app.settings.database) as engine, engine.begin() as connection:
        last = [connection.execute(statement) for statement in statements][-1]
        return last.all() if last.returns_rows else []


def notes() -> list[str]:
    return list(Note.objects.order_by("pk").values_list("text", flat=True))


def work_until(is_done: Callable[[], object]) -> None:
    """Run a relay and a worker until `is_done`, which may use the ORM."""

    def check() -> object:
        try:
            return is_done()
        finally:
            connections.close_all()

    async def work() -> None:
        stop = anyio.Event()
        async with app, anyio.create_task_group() as tasks:
            tasks.start_soon(app.run_relay, stop)
            tasks.start_soon(app.run_worker, stop)
            await eventually(lambda: anyio.to_thread.run_sync(check))
            stop.set()

    anyio.run(work)


def dead_letters() -> list:
    async def read() -> list:
        async with app.dead_letters() as queue:
            return list(await queue.list())

    return anyio.run(read)
