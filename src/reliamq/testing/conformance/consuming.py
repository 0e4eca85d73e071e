"""Tests that a backend delivers messages safely: promises C1–C3, C7, C8, C10–C12."""

from __future__ import annotations

from datetime import timedelta

import anyio

from reliamq.spi import Ack, Release, Retry
from reliamq.testing.harness import LEASE, PATIENCE, Member, Stage, bodies, promise

SOON = timedelta(seconds=0.01)


@promise("C1")
async def test_what_nobody_settled_is_delivered_again_by_a_new_member(stage: Stage) -> None:
    async with stage.member_for(*stage.numbered(3)) as member:
        assert len(await member.take(3)) == 3

    async with stage.member() as member:
        assert sorted(bodies(await member.handle(3))) == [b"0", b"1", b"2"]
        await member.nothing_comes()


@promise("C2")
async def test_what_a_silent_member_holds_is_redelivered_after_its_lease(stage: Stage) -> None:
    async with stage.member_for(*stage.numbered(3, key=b"k"), lease=LEASE) as silent, stage.member() as other:
        held = await silent.take(3)
        assert not any(delivery.redelivered for delivery in held)

        again = await other.take(3)

        assert bodies(again) == [b"0", b"1", b"2"]
        assert all(delivery.redelivered for delivery in again)
        await other.settle(*[Ack(delivery) for delivery in again])


@promise("C3")
async def test_a_key_is_never_at_two_members_and_stays_in_order(stage: Stage) -> None:
    await stage.declare()
    keys = [b"a", b"b", b"c", b"d"]
    await stage.publish(*[stage.message(b"%d" % number, key=keys[number % 4]) for number in range(120)])
    handled: list[tuple[bytes, int]] = []
    at_work: set[bytes] = set()

    async def work(limit: int) -> None:
        async with stage.member() as member:
            while len(handled) < 120:
                received = await member.receive(limit, wait=timedelta(seconds=0.1))
                mine = {delivery.message.key or b"" for delivery in received}
                assert not mine & at_work, "a key was handed to two members at once"
                at_work.update(mine)
                await anyio.sleep(0.01)
                handled.extend((delivery.message.key or b"", int(delivery.message.body)) for delivery in received)
                at_work.difference_update(mine)
                await member.settle(*[Ack(delivery) for delivery in received])

    with anyio.fail_after(30):
        async with anyio.create_task_group() as tasks:
            for limit in (1, 5, 50):
                tasks.start_soon(work, limit)

    for key in keys:
        numbers = [number for other, number in handled if other == key]
        assert numbers == sorted(numbers)
    assert len(handled) == 120


@promise("C3")
async def test_a_stuck_key_with_a_deep_backlog_holds_up_no_other(stage: Stage) -> None:
    async with stage.member_for(*stage.numbered(400, key=b"stuck")) as owner, stage.member() as other:
        (head,) = await owner.take(1, limit=1)
        assert head.message.key == b"stuck"
        await other.nothing_comes()
        await stage.publish(*[stage.message(b"free", key=b"free %d" % number) for number in range(20)])
        free: list[bytes] = []
        stuck = [(owner, head)]  # a rebalance may move the key's partition to the new consumer, which is then stuck

        async def work(member: Member) -> None:
            while len(free) < 20:
                received = await member.receive(50, wait=timedelta(seconds=0.1))
                stuck.extend((member, delivery) for delivery in received if delivery.message.id == head.message.id)
                received = [delivery for delivery in received if delivery.message.id != head.message.id]
                free.extend(body for body in bodies(received) if body == b"free")
                await member.settle(
                    *[Ack(delivery) if delivery.message.body == b"free" else Release(delivery) for delivery in received]
                )

        with anyio.fail_after(30):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(work, owner)
                tasks.start_soon(work, other)

        holder, last = stuck[-1]
        is_moving = not holder.subscription.may_start(last)
        assert not await holder.settle(Ack(last)) or is_moving


@promise("C7")
async def test_a_lease_that_is_renewed_does_not_end(stage: Stage) -> None:
    lease = 2 * LEASE
    async with stage.member_for(stage.message(b"slow"), lease=lease) as slow, stage.member() as other:
        (delivery,) = await slow.take(1)
        for _ in range(6):
            await anyio.sleep(lease.total_seconds() / 4)
            assert list(await slow.subscription.extend([delivery])) == [delivery]

        await other.nothing_comes(during=SOON)
        assert not await slow.settle(Ack(delivery))
        await other.nothing_comes()


@promise("C8")
async def test_what_is_released_is_at_once_anothers_and_counts_as_nothing(stage: Stage) -> None:
    async with stage.member_for(*stage.numbered(3, key=b"k")) as first, stage.member() as other:
        held = await first.take(3)
        await first.settle(*[Release(delivery) for delivery in held])

        again = await other.take(3)

        assert bodies(again) == [b"0", b"1", b"2"]
        assert [(delivery.attempt, delivery.redelivered) for delivery in again] == [(1, False)] * 3
        await other.settle(*[Ack(delivery) for delivery in again])


@promise("C8")
async def test_closing_a_member_gives_back_what_it_holds_without_waiting_for_its_lease(stage: Stage) -> None:
    async with stage.member_for(*stage.numbered(5), lease=timedelta(minutes=10)) as leaving:
        await leaving.take(5)

    again = await stage.handle(5)

    assert [(delivery.attempt, delivery.redelivered) for delivery in again] == [(1, False)] * 5


@promise("C10")
async def test_a_receive_keeps_its_limits_but_gives_one_that_is_larger(stage: Stage) -> None:
    async with stage.member_for(*[stage.message(b"x" * 100) for _ in range(10)]) as member:
        assert 1 <= len(await member.subscription.receive(3, max_bytes=10_000, wait=PATIENCE)) <= 3
        assert len(await member.subscription.receive(10, max_bytes=250, wait=PATIENCE)) in (1, 2)
        assert len(await member.subscription.receive(10, max_bytes=10, wait=PATIENCE)) == 1


@promise("C11")
async def test_bytes_that_are_no_json_are_delivered_as_they_are(stage: Stage) -> None:
    async with stage.member_for(stage.message(b"\xff\x00{", content_type="application/json")) as member:
        assert bodies(await member.handle(1)) == [b"\xff\x00{"]


@promise("C12")
async def test_settling_twice_is_the_same_as_once(stage: Stage) -> None:
    async with stage.member_for(*stage.numbered(2, key=b"k")) as member:
        first, second = await member.take(2)
        assert not await member.settle(Ack(first))
        await member.settle(Ack(first), Retry(first, timedelta(0)))
        assert not await member.settle(Ack(second))
        await member.nothing_comes()


@promise("C12")
async def test_a_late_settlement_is_told_and_takes_nothing_from_the_new_owner(stage: Stage) -> None:
    messages = [stage.message(key=b"%d" % number) for number in range(4)]
    async with stage.member_for(*messages, lease=LEASE) as late, stage.member() as owner:
        first, second, third, fourth = stale = await late.take(4)
        owned = await owner.take(4)

        reported = await late.settle(
            Ack(first), Retry(second, timedelta(0)), Retry(third, timedelta(0), keep_order=False), Release(fourth)
        )
        assert {settlement.delivery.receipt for settlement in reported} == {delivery.receipt for delivery in stale}
        assert list(await late.subscription.extend(stale)) == []
        await owner.nothing_comes()
        assert list(await owner.subscription.extend(owned)) == owned

        assert not await owner.settle(*[Retry(delivery, timedelta(0), counts=False) for delivery in owned])
        assert [delivery.failures for delivery in await owner.handle(4)] == [0, 0, 0, 0]


@promise("C1")
async def test_cancelling_a_receive_loses_nothing(stage: Stage) -> None:
    await stage.declare()
    async with stage.member() as member:
        for number in range(20):
            with anyio.move_on_after(0.002 * (number % 4)):
                await member.receive()
            await stage.publish(stage.message(b"%d" % number))
            with anyio.move_on_after(0.001 * (number % 5)):
                await member.receive()

    async with stage.member() as member:
        seen = set[int]()
        while len(seen) < 20:
            more = await member.receive(wait=PATIENCE)
            assert more, f"only {sorted(seen)} came back"
            seen |= {int(body) for body in bodies(more)}


@promise("C2")
async def test_many_publishers_and_members_lose_and_double_nothing(stage: Stage) -> None:
    await stage.declare()
    handled: list[bytes] = []

    async def publish(number: int) -> None:
        await stage.publish(*[stage.message(b"%d-%d" % (number, n), key=b"%d" % (n % 7)) for n in range(40)])

    async def work() -> None:
        async with stage.member() as member:
            while len(handled) < 400:
                received = await member.receive(17, wait=timedelta(seconds=0.1))
                handled.extend(bodies(received))
                await member.settle(*[Ack(delivery) for delivery in received])

    with anyio.fail_after(90):
        async with anyio.create_task_group() as tasks:
            for number in range(10):
                tasks.start_soon(publish, number)
            for _ in range(8):
                tasks.start_soon(work)

    assert sorted(handled) == sorted(b"%d-%d" % (number, n) for number in range(10) for n in range(40))
