"""The service's web application. The last release also imports this module."""

import logging
import os

from fastapi import FastAPI
from sqlalchemy import text

from reliamq.fastapi import Outbox, Session, attach
from tests.system.scale.service import Event, app, topics

INSERT_EVENT = text("INSERT INTO events VALUES (:number)")

logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")

api = FastAPI()
attach(api, app, worker="apart", relay=os.environ["SCALE_RELAY"])


@api.post("/events")
async def record(events: list[Event], session: Session, outbox: Outbox) -> None:
    await session.execute(INSERT_EVENT, [{"number": event.number} for event in events])
    for event in events:
        outbox.add(topics[event.topic], event)
