"""The suite accepts the limits of a hosted queue, and detects the losses that are typical of a backend for one."""

from __future__ import annotations

import uuid
from contextlib import asynccontextmanager
from dataclasses import replace

import anyio
import pytest

from reliamq.backends import open_backend
from reliamq.testing import conformance
from reliamq.testing.faults import FAULTS, Fault, PassingSubscription
from reliamq.testing.harness import Stage
from tests.integrations.conformance_kit.test_optional_capabilities import Correct
from tests.support.memory_log import MemoryBroker

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


def stage_with(fault: Fault) -> Stage:
    url = f"memory://{uuid.uuid4()}"
    return Stage(lambda: fault.wrap(open_backend(url)))


@pytest.mark.parametrize(
    ("fault", "test"),
    [
        ("repeated replays dropped", "test_each_replay_of_the_same_message_is_delivered"),
        ("new groups unnoticed", "test_an_open_publisher_reaches_a_group_that_another_application_has_just_declared"),
    ],
)
async def test_the_loss_of_a_confirmed_message_is_detected(fault: str, test: str) -> None:
    with pytest.raises(AssertionError, match="0 of 1 deliveries arrived"):
        await getattr(conformance, test)(stage_with(FAULTS[fault]))


class FiveAtATime(PassingSubscription):
    held = 0

    async def receive(self, limit, *, max_bytes, wait):
        if self.held == 5:
            await anyio.sleep(wait.total_seconds())
            return []

        deliveries = await self.inner.receive(min(limit, 5 - self.held), max_bytes=max_bytes, wait=wait)
        self.held += len(deliveries)
        return deliveries

    async def settle(self, settlements):
        self.held -= len(settlements)
        return await self.inner.settle(settlements)


async def test_a_backend_may_limit_the_unsettled_messages_of_a_key() -> None:
    stage = stage_with(Fault(frozenset(), subscription=FiveAtATime))

    await conformance.test_a_thousand_retries_that_give_way_for_an_hour_hold_up_nobody(stage)


async def check_status(**fields: object) -> None:
    """Run the tests of the status on a backend that always reports these fields."""

    class Vague(Correct):
        @asynccontextmanager
        async def status(self):
            async with super().status() as self.reader:
                yield self

        async def read(self, topics):
            return [replace(status, **fields) for status in await self.reader.read(topics)]

    broker = MemoryBroker()
    for test in (
        conformance.test_the_status_counts_what_a_group_has_not_finished_and_takes_nothing,
        conformance.test_the_status_counts_retries_and_dead_letters_and_names_members,
    ):
        await test(Stage(lambda: Vague(broker)))


@pytest.mark.parametrize(
    ("field", "value"), [("oldest_seconds", None), ("retrying", 0), ("dead_letters", 0), ("members", ())]
)
async def test_a_field_of_the_status_may_be_inexact_only_as_an_estimate(field: str, value: object) -> None:
    await check_status(**{field: value}, estimates=frozenset({field}))

    with pytest.raises((AssertionError, ValueError)):
        await check_status(**{field: value})


async def test_the_number_of_dead_letters_may_be_unknown() -> None:
    await check_status(dead_letters=None)
