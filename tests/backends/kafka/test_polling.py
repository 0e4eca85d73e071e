"""How a poll shares the event loop, with a stub for aiokafka's consumer."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace

import pytest

from reliamq.spi import BrokerUnavailable
from reliamq_kafka.settings import read_settings
from reliamq_kafka.wire.group_consumers import fetch

pytestmark = pytest.mark.anyio

SETTINGS = read_settings("kafka://127.0.0.1", {})


def consumer_with(getmany: Callable[..., Awaitable[object]]) -> SimpleNamespace:
    return SimpleNamespace(getmany=getmany, _fetcher=SimpleNamespace(error_future=asyncio.Future()))


async def test_other_tasks_run_before_a_poll_but_not_between_it_and_its_caller() -> None:
    loop = asyncio.get_running_loop()
    events: list[str] = []

    async def return_buffered_records(**_: object) -> dict[object, object]:
        events.append("poll")
        loop.call_soon(events.append, "next fetch")
        return {}

    loop.call_soon(events.append, "heartbeat")
    await fetch(consumer_with(return_buffered_records), SETTINGS, "billing", 0.1)

    assert events == ["heartbeat", "poll"]


@pytest.mark.usefixtures("virtual_time")
async def test_a_poll_times_out_if_a_rebalance_never_ends() -> None:

    async def wait_for_assignment(**_: object) -> None:
        await asyncio.Event().wait()

    with pytest.raises(BrokerUnavailable, match="group billing has not finished rebalancing"):
        await fetch(consumer_with(wait_for_assignment), SETTINGS, "billing", 0.1)
