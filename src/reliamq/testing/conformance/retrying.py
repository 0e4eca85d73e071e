"""Tests that a backend counts attempts and honors retry delays: promises C4 and C6."""

from __future__ import annotations

import time
from contextlib import AsyncExitStack
from datetime import timedelta

import anyio
import pytest

from reliamq.spi import Ack, Retry
from reliamq.testing.harness import HOUR, LEASE, PATIENCE, Stage, bodies, promise

SHORT = timedelta(seconds=0.3)
SECONDS = timedelta(seconds=2.2)
LONG = timedelta(seconds=60)


def is_ago(asked: float, delay: timedelta) -> bool:
    """Return whether `delay` has elapsed since the monotonic time `asked`, when the test requested a retry."""
    # The broker's clock may be off by 0.1 s.
    return time.monotonic() - asked > delay.total_seconds() - 0.1


@promise("C4")
async def test_failed_attempts_are_counted_over_members(stage: Stage) -> None:
    await stage.declare()
    await stage.publish(stage.message())
    for failures in range(4):
        async with stage.member() as member:
            (delivery,) = await member.take(1)
            assert (delivery.failures, delivery.crashes, delivery.attempt) == (failures, 0, failures + 1)
            assert not delivery.redelivered
            await member.settle(Retry(delivery, timedelta(0)))


@promise("C4")
async def test_a_retry_that_does_not_count_leaves_the_attempts_as_they_are(stage: Stage) -> None:
    async with stage.member_for(stage.message()) as member:
        (delivery,) = await member.take(1)
        await member.settle(Retry(delivery, timedelta(0), counts=False))
        (again,) = await member.take(1)
        assert again.attempt == 1
        await member.settle(Ack(again))


@promise("C4")
async def test_only_a_recorded_start_that_nobody_settles_is_a_crash(stage: Stage) -> None:
    messages = stage.message(b"started", key=b"a"), stage.message(b"held", key=b"b")
    async with stage.member_for(*messages, lease=LEASE) as dies, stage.member() as other:
        held = {delivery.message.body: delivery for delivery in await dies.take(2)}
        assert list(await dies.subscription.begin([held[b"started"]])) == [held[b"started"]]

        again = {delivery.message.body: delivery for delivery in await other.take(2)}

        assert (again[b"started"].crashes, again[b"started"].attempt) == (1, 2)
        assert (again[b"held"].crashes, again[b"held"].attempt) == (0, 1)
        await other.settle(*[Ack(delivery) for delivery in again.values()])


@promise("C4")
async def test_failures_and_crashes_go_on_being_counted_side_by_side(stage: Stage) -> None:
    await stage.declare()
    await stage.publish(stage.message(key=b"k"))
    async with AsyncExitStack() as dead:
        for crashes in range(2):
            dies = await dead.enter_async_context(stage.abandoned_member())
            for failures in (2 * crashes, 2 * crashes + 1):
                (delivery,) = await dies.take(1)
                assert (delivery.failures, delivery.crashes) == (failures, crashes)
                await dies.settle(Retry(delivery, timedelta(0)))
            (delivery,) = await dies.take(1)
            assert list(await dies.subscription.begin([delivery])) == [delivery]

        (delivery,) = await stage.handle(1)
        assert (delivery.failures, delivery.crashes, delivery.attempt) == (4, 2, 7)


@promise("C4")
async def test_a_late_start_is_not_granted_and_is_no_crash_of_the_new_owner(stage: Stage) -> None:
    async with (
        stage.member_for(stage.message(), lease=LEASE) as late,
        stage.abandoned_member() as owner,
        stage.member() as other,
    ):
        (stale,) = await late.take(1)
        await owner.take(1)
        assert list(await late.subscription.begin([stale])) == []

        (again,) = await other.handle(1)
        assert (again.crashes, again.attempt) == (0, 1)


@promise("C6")
async def test_a_long_delay_holds_up_no_short_one(stage: Stage) -> None:
    async with stage.member_for(stage.message(b"long", key=b"a"), stage.message(b"short", key=b"b")) as member:
        taken = {delivery.message.body: delivery for delivery in await member.take(2)}
        await member.settle(Retry(taken[b"long"], LONG))
        asked = time.monotonic()
        await member.settle(Retry(taken[b"short"], SHORT))

        assert bodies(await member.handle(1)) == [b"short"]
        assert is_ago(asked, SHORT)
        await member.nothing_comes()


@promise("C6")
@pytest.mark.parametrize("delay", [SHORT, SECONDS], ids=str)
async def test_a_key_that_keeps_its_order_waits_for_its_message(stage: Stage, delay: timedelta) -> None:
    stage.require("waits_in_order")
    async with stage.member_for(*stage.numbered(4, key=b"k")) as member, stage.member() as other:
        first, *_ = await member.take(4)
        asked = time.monotonic()
        await member.settle(Retry(first, delay, keep_order=True))

        assert bodies(await other.handle(4)) == [b"0", b"1", b"2", b"3"]
        assert is_ago(asked, delay)


@promise("C6")
async def test_a_message_that_gives_way_comes_back_behind_its_keys_others(stage: Stage) -> None:
    async with stage.member_for(*stage.numbered(3, key=b"k")) as member:
        (first,) = await member.take(1, limit=1)
        await member.settle(Retry(first, SHORT, keep_order=False))

        assert bodies(await member.handle(3)) == [b"1", b"2", b"0"]


@promise("C6")
@pytest.mark.parametrize("delay", [3 * SHORT, SECONDS], ids=str)
async def test_a_delay_is_kept_whole_when_everything_is_closed(stage: Stage, delay: timedelta) -> None:
    async with stage.member_for(stage.message(b"later", key=b"k")) as member:
        (delivery,) = await member.take(1)
        asked = time.monotonic()
        await member.settle(Retry(delivery, delay))

    assert bodies(await stage.handle(1)) == [b"later"]
    assert is_ago(asked, delay)


@promise("C6")
async def test_a_thousand_retries_that_give_way_for_an_hour_hold_up_nobody(stage: Stage) -> None:
    async with stage.member_for(*stage.numbered(1100, key=b"k")) as member:
        retried = 0
        while retried < 1100:  # a backend may deliver only a few messages of a key at a time
            received = None
            with anyio.move_on_after(PATIENCE.total_seconds()):
                while not received:
                    received = await member.receive()
            assert received, f"no message arrives behind {retried} retries"

            await member.settle(*[Retry(delivery, HOUR, keep_order=False) for delivery in received])
            retried += len(received)

        assert await stage.drain(member) == []

    async with stage.member() as new:
        assert await stage.drain(new) == []


@promise("C4", "C6")
async def test_what_a_process_settled_before_it_was_killed_stays_settled(stage: Stage) -> None:
    await stage.consume_by_a_process_that_is_killed(b"ack", b"give way", b"retry", b"wait")
    async with stage.member() as member:
        (again,) = await member.handle(1)
        assert (again.message.body, again.failures, again.crashes) == (b"retry", 1, 0)
        assert await stage.drain(member) == []


@promise("C4")
async def test_the_starts_and_deliveries_of_a_killed_process_are_known_to_each_later_member(stage: Stage) -> None:
    await stage.consume_by_a_process_that_is_killed(b"begin", b"hold", b"hold")
    for expected in ([(1, True), (0, True)], [(1, True), (0, True), (0, True)]):
        async with stage.member() as member:  # it closes cleanly, and settles nothing
            assert [
                (delivery.crashes, delivery.redelivered) for delivery in await member.take(len(expected))
            ] == expected
