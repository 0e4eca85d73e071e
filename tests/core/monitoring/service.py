"""An application whose handlers do what their messages say.  The environment says where, and names its topic."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from datetime import timedelta
from pathlib import Path

from pydantic import BaseModel

from reliamq import Backoff, DeadLetter, Reliamq

logger = logging.getLogger("tests.service")
QUICK = Backoff(attempts=2, first=timedelta(milliseconds=10))


class Job(BaseModel):
    """does: nothing, ``fail``, ``give up``, or ``hang`` or ``block`` for as long as the file ``stuck`` exists."""

    number: int
    does: str = ""


app = Reliamq()
jobs = app.topic(os.environ.get("SERVICE_TOPIC", "jobs"), Job, key=lambda job: str(job.number))


def load() -> Path:
    """Block the start for as long as the file ``loading`` exists."""
    while Path("loading").exists():
        logger.info("it is loading")
        time.sleep(1)
    return Path.cwd()


app.provide(Path, load)


@app.handler(jobs, group="g", effects="repeatable", retry=QUICK, timeout=timedelta(minutes=15))
async def work(job: Job) -> None:
    with open("started", "a") as file:  # noqa: ASYNC230  # one line
        file.write(f"{job.number}\n")
    if job.does == "fail":
        logger.info("about to fail", extra={"customer": {1: float("nan")}})
        await asyncio.to_thread(logger.info, "also from a thread")
        raise KeyError("no such account")
    if job.does == "give up":
        raise DeadLetter("not ours")
    while job.does and Path("stuck").exists():
        if job.does == "hang":
            await asyncio.sleep(0.1)
        else:
            time.sleep(0.1)  # noqa: ASYNC251  # on purpose
