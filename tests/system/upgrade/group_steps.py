"""Uses a broker through the SPI of any version. Each input line is one step, and each output line its result."""

import asyncio
import json
import sys
from contextlib import AsyncExitStack
from functools import partial

from reliamq.backends import open_backend
from reliamq.testing.harness import Stage, bodies


async def main(url: str, topic: str) -> None:
    stage = Stage(partial(open_backend, url), topic)
    members = {}

    async with AsyncExitStack() as stack:
        while line := await asyncio.to_thread(sys.stdin.readline):
            step, group = json.loads(line)
            deliveries = []
            if step == "declare":
                await stage.declare(group)
            elif step == "join":
                members[group] = await stack.enter_async_context(stage.member(group))
            elif step == "take":
                deliveries = await members[group].take(1)
            elif step == "poll":
                deliveries = await members[group].receive()
            elif step == "leave":
                await stack.aclose()
            sys.stdout.write(json.dumps([body.decode() for body in bodies(deliveries)]) + "\n")
            sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(main(*json.loads(input())))
