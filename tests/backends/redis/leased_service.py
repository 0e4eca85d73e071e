"""An application for worker processes, whose handler runs under a lease and records its progress in a file."""

from __future__ import annotations

import asyncio
import os

from pydantic import BaseModel

from reliamq import FencingToken, Reliamq

SECONDS = 3.0


class Parcel(BaseModel):
    number: int


app = Reliamq()
parcels = app.topic(os.environ.get("SERVICE_TOPIC", "parcels"), Parcel)


@app.handler(parcels, group="g", effects="lease")
async def send(parcel: Parcel, token: FencingToken) -> None:
    """Run for longer than the lease. The short sleeps make no progress while the process is paused."""
    record("started", token)
    for _ in range(30):
        await asyncio.sleep(SECONDS / 30)
    record("sent", token)


def record(event: str, token: FencingToken) -> None:
    """Append a line that survives the process."""
    with open(f"{os.environ['SERVICE_FOLDER']}/events", "a") as file:
        file.write(f"{event} {token.value} {os.getpid()}\n")
