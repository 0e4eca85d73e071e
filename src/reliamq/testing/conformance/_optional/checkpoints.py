"""Tests a backend that implements `KeepsCheckpoints`: promise S5."""

from __future__ import annotations

import asyncio

from reliamq.spi import KeepsCheckpoints
from reliamq.testing.conformance._optional.selection import require
from reliamq.testing.harness import Stage, promise

__all__ = ["test_each_group_keeps_the_highest_checkpoint_of_all_writers"]

HIGHEST = 2**53 - 1


@promise("S5")
async def test_each_group_keeps_the_highest_checkpoint_of_all_writers(stage: Stage) -> None:
    backend = require(stage.backend, KeepsCheckpoints)
    other_backend = require(stage.make_backend(), KeepsCheckpoints)
    first = (stage.topic, "g")
    second = (stage.topic, "h")
    await stage.declare("g", "h")

    async with backend.checkpoints() as checkpoints, other_backend.checkpoints() as other:
        assert list(await other.read([first, second])) == [0, 0]

        await checkpoints.write([first], 10)
        assert list(await other.read([second, first])) == [0, 10]

        await other.write([first, second], 9)
        assert list(await checkpoints.read([first, second])) == [10, 9]

        await asyncio.gather(checkpoints.write([second], HIGHEST), other.write([second], HIGHEST - 1))

    async with require(stage.make_backend(), KeepsCheckpoints).checkpoints() as reopened:
        assert list(await reopened.read([first, second])) == [10, HIGHEST]
