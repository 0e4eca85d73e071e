"""An application whose messages select the behavior of its handler. Its settings come from the environment."""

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
FAST_RETRY = Backoff(attempts=2, first=timedelta(milliseconds=10))


class Job(BaseModel):
    """The action is empty, `fail`, `reject`, `hang` or `block`. The last two last while the file `stuck` exists."""

    number: int
    action: str = ""


app = Reliamq()
jobs = app.topic(os.environ.get("SERVICE_TOPIC", "jobs"), Job, key=lambda job: str(job.number))


def load() -> Path:
    """Block startup while the file `loading` exists."""
    while Path("loading").exists():
        logger.info("it is loading")
        time.sleep(1)
    return Path.cwd()


app.provide(Path, load)


@app.handler(jobs, group="g", effects="repeatable", retry=FAST_RETRY, timeout=timedelta(minutes=15))
async def work(job: Job) -> None:
    with open("started", "a") as file:  # noqa: ASYNC230  # one line
        file.write(f"{job.number}\n")
    if job.action == "fail":
        logger.info("about to fail", extra={"customer": {1: float("nan")}})
        await asyncio.to_thread(logger.info, "also from a thread")
        raise KeyError("no such account")
    if job.action == "reject":
        raise DeadLetter("not ours")
    while job.action and Path("stuck").exists():
        if job.action == "hang":
            await asyncio.sleep(0.1)
        else:
            time.sleep(0.1)  # noqa: ASYNC251  # on purpose
