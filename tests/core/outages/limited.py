"""An application for worker processes. Its handler records the time of each call, and the process that made it."""

import os
import time
from datetime import timedelta

from pydantic import BaseModel

from reliamq import RateLimit, Reliamq


class Job(BaseModel):
    number: int


def key(job: Job) -> str:
    return str(job.number % 1000)


RATE = 200
app = Reliamq()
jobs = app.topic("jobs", Job, key=key)


@app.handler(jobs, group="limited", effects="repeatable", rate=RateLimit(RATE, per=timedelta(seconds=1)))
async def call(job: Job) -> None:
    with open("calls", "a") as calls:  # noqa: ASYNC230  # one short write
        calls.write(f"{time.monotonic()} {os.getpid()}\n")
