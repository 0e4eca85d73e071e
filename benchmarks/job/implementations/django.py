"""reliamq in a Django project with default settings, including `CONN_MAX_AGE = 0`. The last release also imports it.

The callers are threads. They serve no requests, so Django does not close their connections.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import cached_property, partial
from urllib.parse import urlsplit

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction

from benchmarks.job.implementations.commands import CommandsJob
from benchmarks.job.workload import CALLERS, PSYCOPG_EFFECT, PSYCOPG_ORDER, PlaceOrder, row_of
from benchmarks.orders import Order
from reliamq import Reliamq


class DjangoJob(CommandsJob):
    @cached_property
    def app(self) -> Reliamq:
        url = urlsplit(self.servers.database)
        database = {"NAME": url.path.lstrip("/"), "USER": url.username, "HOST": url.hostname, "PORT": url.port}
        settings.configure(
            INSTALLED_APPS=["reliamq.django"],
            DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}},
            RELIAMQ={"broker": self.servers.broker, "uvloop": False},
        )
        django.setup()

        from reliamq.django import app  # it needs the settings

        app.handler(app.topic(self.servers.topic, Order, key=_account), group="bench", effects="transaction")(apply)
        return app

    @asynccontextmanager
    async def producer(self) -> AsyncIterator[PlaceOrder]:
        orders = self.app.topics[self.servers.topic]

        from reliamq.django import outbox  # it needs the settings

        def place(order: Order) -> None:
            with transaction.atomic(), connection.cursor() as cursor:
                cursor.execute(PSYCOPG_ORDER, row_of(order))
                outbox.add(orders, order)

        with ThreadPoolExecutor(CALLERS) as threads:
            in_thread = partial(asyncio.get_running_loop().run_in_executor, threads)
            await in_thread(partial(call_command, "migrate", verbosity=0))
            yield partial(in_thread, place)


def apply(order: Order) -> None:
    with connection.cursor() as cursor:
        cursor.execute(PSYCOPG_EFFECT, row_of(order))


def _account(order: Order) -> str:
    return order.account
