"""How long five messages take behind 5,000 without a handler, and alone: ``python -m benchmarks.unwanted URL``.

The time runs from the start of ``reliamq run`` to the fifth effect.  The second figure leaves out the start of Python:
it runs from the moment at which the worker opens the application.  All messages have the same key.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import sys
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from pydantic import BaseModel

from reliamq import Reliamq, Settings

ROUNDS, UNWANTED, WANTED = 7, 5_000, 5


class Wanted(BaseModel):
    number: int


class Unwanted(BaseModel):
    number: int


@asynccontextmanager
async def announced(app: Reliamq) -> AsyncIterator[None]:
    if "UNWANTED_TOPIC" in os.environ:
        print("opens", flush=True)
    yield


def make(url: str | None, topic: str) -> Reliamq:
    app = Reliamq(None if url is None else Settings(broker=url), lifespan=announced)

    @app.handler(app.topic(topic, Wanted, Unwanted, key=lambda _: "one"), group="bench", effects="repeatable")
    async def take(message: Wanted) -> None:
        if message.number == WANTED - 1:
            print("done", flush=True)

    return app


async def seconds_behind(url: str, unwanted: int) -> tuple[float, float]:
    """Return the time from the start of the process, and from the opening of the application."""
    async with make(url, topic := f"bench-{uuid.uuid4().hex[:8]}") as publishing:
        models = [*(Unwanted(number=one) for one in range(unwanted)), *(Wanted(number=one) for one in range(WANTED))]
        await asyncio.gather(*map(publishing.topics[topic].publish, models))
    began, variables = time.perf_counter(), os.environ | {"RELIAMQ_BROKER": url, "UNWANTED_TOPIC": topic}
    command = sys.executable, "-m", "reliamq.cli.worker_process", "benchmarks.unwanted:app"
    pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.DEVNULL}
    worker = await asyncio.create_subprocess_exec(*command, env=variables, **pipes)
    opened, done = [time.perf_counter() for _ in range(2) if await worker.stdout.readline()]
    worker.terminate()
    await worker.wait()
    return done - began, done - opened


async def main(url: str) -> None:
    rounds = [(await seconds_behind(url, 0), await seconds_behind(url, UNWANTED)) for _ in range(ROUNDS)]
    for index, since in enumerate(("the start of the process", "the opening of the application")):
        alone, behind = (statistics.median(one[side][index] for one in rounds) for side in (0, 1))
        ratio = statistics.median(one[1][index] / one[0][index] for one in rounds)
        print(f"from {since}: alone {alone:.2f} s, behind {behind:.2f} s, ratio {ratio:.2f}")


app = make(None, os.environ["UNWANTED_TOPIC"]) if "UNWANTED_TOPIC" in os.environ else None

if __name__ == "__main__":
    asyncio.run(main(sys.argv[1])) if len(sys.argv) == 2 else sys.exit(__doc__)
