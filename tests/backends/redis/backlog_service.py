"""A service with 100 topics and default settings. Its handlers wait until its folder has the file `go`."""

import asyncio
from functools import cache

import anyio
from pydantic import BaseModel

from reliamq import Reliamq


class Document(BaseModel):
    text: str


async def wait_for_file() -> None:
    while not await anyio.Path("go").exists():
        await asyncio.sleep(0.1)


@cache
def start_signal() -> asyncio.Task[None]:
    return asyncio.create_task(wait_for_file())


app = Reliamq()
for number in range(100):

    @app.handler(app.topic(f"topic-{number}", Document), group="g", effects="repeatable")
    async def handle(document: Document) -> None:
        await asyncio.shield(start_signal())
