"""The errors and the backoff of a consumer that cannot join its group."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterator
from itertools import chain, pairwise, repeat

import anyio
import pytest

from reliamq.parts.presence import Presence
from reliamq.spi import BrokerUnavailable, NotPermitted
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]

REFUSED = NotPermitted("broker://b", "Read on group 'g'", "grant it")


class Consumer(Presence):
    """Each join raises the next error, or acquires a partition for None. The last outcome repeats."""

    def __init__(self, *joins: Exception | None) -> None:
        super().__init__("group 'g'", logging.getLogger("tests"), (OSError,))
        self._joins: Iterator[Exception | None] = chain(joins, repeat(joins[-1]))

    async def join(self) -> None:
        error = next(self._joins)
        if error is not None:
            raise error
        self.had_share = True

    def handed(self) -> int:
        return 0

    def unavailable(self, what: str, error: BaseException) -> BrokerUnavailable:
        return BrokerUnavailable("broker://b", f"{what}: {error}")


async def first_error(consumer: Consumer) -> Exception:
    """Return the first error that a call of `receive` would raise."""

    async def receive() -> Exception | None:
        with consumer.asking():
            await anyio.sleep(0.01)
        try:
            consumer.check()
        except Exception as error:
            return error
        return None

    membership = asyncio.create_task(consumer.stay())
    try:
        return await eventually(receive)
    finally:
        membership.cancel()


async def test_a_missing_permission_at_startup_is_a_permanent_error() -> None:
    assert await first_error(Consumer(REFUSED, REFUSED)) is REFUSED


async def test_a_permission_that_a_running_consumer_loses_is_a_transient_error() -> None:
    error = await first_error(Consumer(None, REFUSED))

    assert isinstance(error, BrokerUnavailable)
    assert "Read on group 'g'" in str(error)


async def test_an_outage_at_startup_is_a_transient_error() -> None:
    assert isinstance(await first_error(Consumer(OSError("unreachable"))), BrokerUnavailable)


@pytest.mark.parametrize("attempt_seconds", [0, 20])
async def test_failed_joins_back_off_to_a_few_seconds_however_long_they_take(attempt_seconds: float) -> None:
    started_at = []

    class Failing(Consumer):
        async def join(self) -> None:
            started_at.append(time.monotonic())
            await anyio.sleep(attempt_seconds)
            raise TimeoutError

    consumer = Failing(None)
    with consumer.asking(), anyio.move_on_after(600):
        await consumer.stay()

    delays = [later - earlier - attempt_seconds for earlier, later in pairwise(started_at)]
    assert 2.4 < min(delays[5:]) <= max(delays) < 5.1
