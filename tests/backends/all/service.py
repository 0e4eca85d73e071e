"""An application whose handler sleeps or crashes as each message specifies, and records its progress in files.

`tests.support.broker_app.Service` runs it in worker processes, and configures it through the environment.
"""

from __future__ import annotations

import asyncio
import os

from pydantic import BaseModel

from reliamq import Backoff, Reliamq

FOLDER = os.environ.get("SERVICE_FOLDER", ".")
SKIPS_DELAYS = "SERVICE_HURRY" in os.environ


class Job(BaseModel):
    """A job that takes `seconds`, or that crashes its process."""

    number: int
    account: str
    seconds: float = 0.0
    crashes: bool = False


app = Reliamq()
jobs = app.topic(os.environ.get("SERVICE_TOPIC", "jobs"), Job, key=lambda job: job.account)


def record(kind: str, number: int) -> None:
    """Append a line that survives the process."""
    with open(f"{FOLDER}/{kind}", "a") as file:
        file.write(f"{number}\n")


@app.handler(jobs, group="g", effects="repeatable", concurrency=8, retry=Backoff(attempts=3))
async def work(job: Job) -> None:
    record("started", job.number)
    if job.crashes:
        os._exit(1)
    await asyncio.sleep(0 if SKIPS_DELAYS else job.seconds)
    record("done", job.number)
