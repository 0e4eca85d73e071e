"""C14 C17: a worker leaves its partitions to a canary with one more handler only while that canary works."""

from __future__ import annotations

import json
import logging
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import anyio
import pytest

from reliamq import Reliamq
from tests.core.deployment.declarations.support import Order, Refund, Version, events
from tests.support.memory_log import Fault
from tests.support.outbox import running
from tests.support.services import logged
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

NewApp = Callable[..., Reliamq]
HANDOVER_SECONDS = 5
TAKEOVER_SECONDS = 13
"""The session timeout of the broker, and a rebalance."""


class Canary(Version):
    """Also handles refunds.

    Attributes:
        fault: Happens to each of its requests.
        is_broken: Whether its handler fails.
    """

    def __init__(self, new_app: NewApp) -> None:
        self.fault: Fault | None = None
        self.is_broken = False
        self.handled: list[Any] = []
        super().__init__(new_app(lambda *_: self.fault), Order | Refund, self.handled)

        @self.app.middleware
        async def fail_if_broken(_: object, call_next: Callable[[], Any]) -> None:
            if self.is_broken:
                raise KeyError("a bug")
            await call_next()

    async def take_over(self) -> None:
        """Handle a refund on each partition, and let the other workers leave the group."""
        self.handled.clear()
        await self.publish(events(Refund))
        await eventually(lambda: len(self.handled) == 20)
        await anyio.sleep(HANDOVER_SECONDS)


class Stable(Version):
    def __init__(self, new_app: NewApp) -> None:
        self.handled: list[Any] = []
        super().__init__(new_app(), Order, self.handled)

    async def seconds_for(self, messages: list[Any]) -> float:
        """Publish messages, and return after how long this worker has handled the orders among them."""
        self.handled.clear()
        started = time.monotonic()
        await self.publish(messages)
        await eventually(lambda: self.handled.count(messages[-1]) and len(self.handled) >= 20, seconds=300)
        return time.monotonic() - started

    async def lag(self) -> int:
        (group,) = (await self.app.status()).groups or ()
        return group.unfinished


def orders_of_other_accounts() -> list[Order]:
    return [Order(number=number, account=f"other {number}") for number in range(20)]


@asynccontextmanager
async def stable_worker(new_app: NewApp) -> AsyncIterator[Stable]:
    stable = Stable(new_app)
    async with stable.working():
        await anyio.sleep(40)
        yield stable


async def test_nothing_waits_for_a_canary_that_has_stopped(new_app: NewApp) -> None:
    async with stable_worker(new_app) as stable:
        canary = Canary(new_app)
        async with canary.working():
            await canary.take_over()

        assert await stable.seconds_for([*events(Refund), *events(Order)]) < HANDOVER_SECONDS


@pytest.mark.parametrize("downtime_seconds", [5, 20])
async def test_no_refund_is_skipped_while_the_only_canary_restarts(new_app: NewApp, downtime_seconds: int) -> None:
    async with stable_worker(new_app) as stable:
        async with Canary(new_app).working():
            pass

        assert await stable.seconds_for([*events(Refund), *events(Order)]) < HANDOVER_SECONDS
        await anyio.sleep(downtime_seconds)

        canary = Canary(new_app)
        async with canary.working():
            await eventually(lambda: len(canary.handled) == 20)


async def test_only_refunds_wait_for_a_canary_that_was_killed(new_app: NewApp) -> None:
    canary = Canary(new_app)
    async with stable_worker(new_app) as stable, canary.working():
        await canary.take_over()
        canary.fault = Fault.LOST_REQUEST

        assert await stable.seconds_for([*events(Refund), *orders_of_other_accounts()]) < TAKEOVER_SECONDS
        assert await stable.lag() >= 20
        await eventually(stable.is_drained)


@pytest.mark.full
async def test_a_new_worker_does_not_wait_for_a_version_that_has_stopped(new_app: NewApp) -> None:
    async with Canary(new_app).working():
        pass

    stable = Stable(new_app)
    async with stable.working():
        assert await stable.seconds_for([*events(Refund), *events(Order)]) < 1


@pytest.mark.full
async def test_a_group_does_not_wait_for_the_last_job_of_a_stopping_canary(new_app: NewApp) -> None:
    canary = Canary(new_app)
    reports = canary.app.topic("reports", Order)

    @canary.app.handler(reports, group="reports", effects="repeatable")
    async def report(order: Order) -> None:
        await anyio.sleep(25)

    stop = anyio.Event()
    async with stable_worker(new_app) as stable, canary.app, anyio.create_task_group() as tasks:
        tasks.start_soon(canary.app.run_worker, stop)
        await eventually(lambda: canary.app.health().started and canary.is_ready)
        await canary.take_over()
        await reports.publish(Order(number=1, account="ada"))
        await anyio.sleep(1)
        stop.set()

        assert await stable.seconds_for([*events(Refund), *events(Order)]) < HANDOVER_SECONDS + 1


@pytest.mark.full
async def test_only_refunds_wait_for_a_canary_that_never_subscribes(
    new_app: NewApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    canary = Canary(new_app)
    async with stable_worker(new_app) as stable:
        monkeypatch.setattr("reliamq.logkit.member.Member.join", lambda _: anyio.sleep_forever())
        async with canary.app, running(canary.app.run_worker):
            await anyio.sleep(10)
            await stable.publish(events(Refund))
            await anyio.sleep(100)

            assert await stable.seconds_for(orders_of_other_accounts()) < 1
            assert await stable.lag() >= 20


@pytest.mark.full
async def test_a_canary_whose_handler_fails_loses_the_partitions_of_the_others(new_app: NewApp) -> None:
    canary = Canary(new_app)
    async with stable_worker(new_app) as stable, canary.working():
        await canary.take_over()
        stable.handled.clear()
        canary.is_broken = True

        for _ in range(20):
            await stable.publish(events(Order))
            await anyio.sleep(1)
        assert stable.handled

        canary.is_broken = False
        await stable.publish(events(Order))
        await canary.take_over()


@pytest.mark.full
@pytest.mark.parametrize("outage_seconds", [0, 25, 200])
async def test_refunds_are_not_skipped_while_one_of_two_canaries_runs(new_app: NewApp, outage_seconds: int) -> None:
    """After an outage, the first canary may stop before the second has reached the broker again."""
    faults: list[Fault] = []
    stable = Version(new_app(lambda *_: faults[0] if faults else None), Order, [])
    first = Canary(new_app)
    second = Canary(new_app)

    async with stable.working(), second.working():
        async with first.working():
            faults.append(Fault.LOST_REQUEST)
            first.fault = second.fault = Fault.LOST_REQUEST
            await anyio.sleep(outage_seconds)
            faults.clear()
            first.fault = None
            await anyio.sleep(3)

        await stable.publish(events(Refund))
        await anyio.sleep(12)
        second.fault = None
        await eventually(second.is_drained)

    assert len(second.handled) == 20


@pytest.mark.full
async def test_a_canary_of_version_0_4_gets_the_partitions_while_it_renews_its_registration(new_app: NewApp) -> None:
    registration = {
        **dict.fromkeys(("service", "database_id", "partner"), ""),
        "role": "only",
        "topics": ["orders"],
        "groups": [["orders", "billing"]],
        "handled_types": [["orders", "billing", ["Order", "Refund"]]],
    }

    async def renew() -> None:
        async with stable.app.backend.metadata() as metadata:
            stored = (await metadata.read()).get("presence/0.4")
            value = json.dumps({**registration, "written_at": time.time()}).encode()
            await metadata.write("presence/0.4", value, revision=stored.revision if stored else 0)

    async with stable_worker(new_app) as stable:
        await renew()
        await stable.publish(events(Refund))
        for _ in range(3):
            await anyio.sleep(12)
            await renew()
            assert [group.members for group in (await stable.app.status()).groups or ()] == [()]

        assert await stable.seconds_for(orders_of_other_accounts()) < TAKEOVER_SECONDS + HANDOVER_SECONDS


async def test_a_canary_and_its_rollback_warn_only_of_a_skipped_refund(
    new_app: NewApp, caplog: pytest.LogCaptureFixture
) -> None:
    async with stable_worker(new_app) as stable:
        canary = Canary(new_app)
        async with canary.working():
            await canary.take_over()

        await stable.seconds_for(events(Order))
        assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []

        await stable.publish(events(Refund))
        await eventually(stable.is_drained)
        assert len(logged(caplog, "the last worker that handled Refund has stopped", logging.WARNING)) == 1
