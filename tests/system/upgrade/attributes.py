"""Receives one message and publishes a copy to a second topic. It runs under any version."""

from __future__ import annotations

import json
import sys
from dataclasses import replace
from datetime import timedelta

import anyio
from pydantic import BaseModel

from reliamq import Message, Reliamq, Settings
from reliamq.spi import Ack


class Ping(BaseModel):
    pass


def make_app(url: str, topic: str) -> Reliamq:
    app = Reliamq(Settings(broker=url))
    app.topic(topic, Ping, key=lambda _: "a b", groups=["g"])
    app.topic(f"{topic}-copy", Ping, key=lambda _: "a b", groups=["g"])
    return app


async def receive(app: Reliamq, topic: str) -> Message:
    async with app.backend.subscription(topic, "g", lease=timedelta(seconds=30)) as subscription:
        while not (deliveries := await subscription.receive(1, max_bytes=10**6, wait=timedelta(seconds=1))):
            pass
        await subscription.settle([Ack(deliveries[0])])
    return deliveries[0].message


async def copy(url: str, topic: str) -> None:
    async with make_app(url, topic) as app:
        await app.publish(replace(await receive(app, topic), topic=f"{topic}-copy"))


if __name__ == "__main__":
    anyio.run(copy, *json.load(sys.stdin))
