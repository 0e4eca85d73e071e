"""Tests that a backend loses nothing and raises only reliamq's errors when its connections are cut: P2 and C2."""

from __future__ import annotations

import time
from contextlib import suppress

import anyio
import pytest

from reliamq.spi import Ack, BrokerUnavailable, Confirmation, InDoubt
from reliamq.testing.harness import LEASE, PATIENCE, Member, Stage, bodies, promise
from reliamq.testing.proxy import Proxy


@promise("P2")
async def test_outcomes_are_true_when_connections_are_cut_while_publishing(stage: Stage, kit_proxy: Proxy) -> None:
    await stage.declare()
    async with kit_proxy.backend() as backend, backend.publisher() as publisher:
        outcomes = [*await publisher.send(stage.numbered(3, key=b"k"), deadline=time.monotonic() + 15)]
        kit_proxy.cut()
        with anyio.fail_after(2 * PATIENCE.total_seconds()):
            while (
                len(confirmed := {outcome.message_id for outcome in outcomes if isinstance(outcome, Confirmation)}) < 12
            ):
                with suppress(BrokerUnavailable):  # no message was sent, so none may be stored
                    outcomes += await publisher.send(stage.numbered(3, key=b"k"), deadline=time.monotonic() + 5)
                await anyio.sleep(0.2)

    async with stage.member() as member:
        stored = {delivery.message.id for delivery in await stage.drain(member)}
    in_doubt = {outcome.message_id for outcome in outcomes if isinstance(outcome, InDoubt)}
    assert confirmed <= stored, "confirmed messages were not stored"
    assert stored <= confirmed | in_doubt, "rejected messages were stored"


@promise("C2")
@pytest.mark.parametrize("call", ["receive", "settle"])
async def test_a_member_whose_connections_are_cut_loses_nothing(stage: Stage, kit_proxy: Proxy, call: str) -> None:
    await stage.declare()
    await stage.publish(stage.message(b"before", key=b"k"))
    async with kit_proxy.backend() as backend, backend.subscription(stage.topic, "g", lease=5 * LEASE) as subscription:
        member = Member(subscription)
        held = await member.take(1) if call == "settle" else []
        finished = [] if call == "settle" else bodies(await member.handle(1))

        kit_proxy.cut()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(stage.publish, stage.message(b"during", key=b"k"))
            with anyio.move_on_after(2 * PATIENCE.total_seconds()):
                while b"during" not in finished:
                    with suppress(BrokerUnavailable):  # reliamq retries the call with the same settlements
                        held = held or [*await member.receive(1)]
                        late = await member.settle(*[Ack(delivery) for delivery in held])
                        finished += [] if late else bodies(held)
                        held = []
                    await anyio.sleep(0.1)

    assert finished in ([b"before", b"during"], [b"during"]), "only a late acknowledgement may cause a redelivery"
