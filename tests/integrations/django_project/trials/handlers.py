import os
import signal
import time
from datetime import timedelta

from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connections, transaction
from pydantic import BaseModel
from trials.models import Note

from reliamq import Backoff
from reliamq.django import app
from shop.topics import OrderPlaced, orders


@app.handler(orders, group="packing", effects="transaction", retry=Backoff(attempts=100))
def pack(placed: OrderPlaced) -> None:
    Note.objects.create(text=placed.order)
    reach("before the commit", placed.order)
    transaction.on_commit(lambda: reach("after the commit", placed.order), using=app.alias)


def reach(place: str, order: int) -> None:
    """Stay here for a moment, and die if the settings say so, once for each order."""
    time.sleep(getattr(settings, "SECONDS", 0))
    died = settings.BASE_DIR / f"died-{order}"
    if getattr(settings, "DEATHS", {}).get(order) == place and not died.exists():
        died.touch()
        os.kill(os.getpid(), signal.SIGKILL)


class Query(BaseModel):
    """Asks each handler below to use the database, and to note with which connection."""


queries, used = app.topic("queries", Query, key=lambda _: "one after another"), []
AT_ONCE = Backoff(first=timedelta(milliseconds=1))


def note_connection(group: str) -> None:
    Note.objects.count()
    used.append((group, connections[app.alias], connections[app.alias].connection))


for effects in ("transaction", "lease", "repeatable"):

    @app.handler(queries, group=effects, effects=effects, retry=AT_ONCE)
    def plain(_: Query, group: str = effects) -> None:
        note_connection(group)


@app.handler(queries, group="async", effects="repeatable", retry=AT_ONCE)
async def asynchronous(_: Query) -> None:
    await Note.objects.acount()
    await sync_to_async(note_connection)("async")
