import os
import signal
import time
from datetime import timedelta

from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connections, transaction
from pydantic import BaseModel
from testapp.models import Note

from reliamq import Backoff
from reliamq.django import app
from shop.topics import OrderPlaced, orders


@app.handler(orders, group="packing", effects="transaction", retry=Backoff(attempts=100))
def pack(placed: OrderPlaced) -> None:
    Note.objects.create(text=placed.order)
    crash_point("before the commit", placed.order)
    transaction.on_commit(lambda: crash_point("after the commit", placed.order), using=app.alias)


def crash_point(name: str, order: int) -> None:
    """Sleep, and kill the process if the setting `CRASHES` names this point. Each order crashes only once."""
    time.sleep(getattr(settings, "SECONDS", 0))
    marker = settings.BASE_DIR / f"died-{order}"
    if getattr(settings, "CRASHES", {}).get(order) == name and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


class Query(BaseModel):
    """Makes each handler below query the database and record its connection."""


queries = app.topic("queries", Query, key=lambda _: "one after another")
used = []
FAST_RETRY = Backoff(first=timedelta(milliseconds=1))


def record_connection(group: str) -> None:
    Note.objects.count()
    used.append((group, connections[app.alias], connections[app.alias].connection))


for effects in ("transaction", "lease", "repeatable"):

    @app.handler(queries, group=effects, effects=effects, retry=FAST_RETRY)
    def plain(_: Query, group: str = effects) -> None:
        record_connection(group)


@app.handler(queries, group="async", effects="repeatable", retry=FAST_RETRY)
async def asynchronous(_: Query) -> None:
    await Note.objects.acount()
    await sync_to_async(record_connection)("async")
