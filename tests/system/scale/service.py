"""A service with one transactional handler for each of many topics. The last release also imports this module."""

import asyncio
import os

from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq

PROCESS = os.environ["SCALE_PROCESS"]
GROUP = os.environ.get("SCALE_GROUP", "books")
INSERT_EFFECT = text("INSERT INTO effects VALUES (:number, :worker) RETURNING (SELECT seconds FROM slowness)")


class Event(BaseModel):
    number: int
    topic: int
    key: str
    is_slow: bool


async def apply(event: Event, session: AsyncSession) -> None:
    seconds = await session.scalar(INSERT_EFFECT, {"number": event.number, "worker": PROCESS})
    if event.is_slow:
        await asyncio.sleep(seconds)  # with its transaction open


if "SCALE_TELEMETRY" in os.environ:
    from tests.system.scale import telemetry

    telemetry.enable()

app = Reliamq()
topics = [app.topic(name, Event, key=lambda event: event.key) for name in os.environ["SCALE_TOPICS"].split()]
for topic in topics:
    app.handler(topic, group=GROUP.format(topic=topic.name), effects="transaction")(apply)
