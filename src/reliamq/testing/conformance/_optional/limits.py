"""Tests a backend that implements `KnowsLimits`: promise P6."""

from __future__ import annotations

import asyncio

from reliamq.spi import KnowsLimits, Rejection
from reliamq.testing.conformance._optional.selection import require
from reliamq.testing.harness import Stage, promise

__all__ = ["test_the_limits_reject_only_messages_that_the_broker_rejects"]


@promise("P6")
async def test_the_limits_reject_only_messages_that_the_broker_rejects(stage: Stage) -> None:
    limits = require(stage.backend, KnowsLimits)
    limit = stage.spec().max_message_bytes
    messages = [
        stage.message(),
        stage.message(bytes(limit // 2)),
        stage.message(headers={"large": "x" * (limit // 2)}),
        stage.message(headers={f"h{number}": "" for number in range(10_000)}),
    ]
    await stage.declare()

    for message in messages:
        # The thread has no event loop
        expected = await asyncio.to_thread(limits.check_limits, message, max_message_bytes=limit, foreign=None)
        if expected is not None:
            (outcome,) = await stage.send(message)
            assert isinstance(outcome, Rejection), f"the broker did not reject the message: {expected}"
            assert (expected.message_id, expected.reason) == (message.id, outcome.reason)
