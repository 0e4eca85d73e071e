"""The identity of a virtual host, beyond the conformance suite (S6)."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from reliamq.spi import BrokerUnavailable
from reliamq_rabbitmq.wire.journal import Journal
from tests.backends.rabbitmq.conftest import describe_queue
from tests.backends.rabbitmq.test_groups import backend_for
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.xdist_group("rabbitmq")]


async def test_all_nodes_agree_on_one_identity_for_each_virtual_host(rabbitmq: RabbitmqCluster) -> None:
    backends = [backend_for(rabbitmq, rabbitmq.amqp_url(node)) for node in range(rabbitmq.size)]

    (identity,) = set(await asyncio.gather(*[backend.read_identity() for backend in 2 * backends]))

    with rabbitmq.isolated() as other:
        assert await backend_for(other).read_identity() != identity


async def test_the_late_write_of_an_interrupted_call_never_changes_the_identity(
    rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    append = Journal.append
    late = iter([b"first", b"second", b"third"])

    async def append_after_late_write(journal: Journal, body: bytes, seconds: float) -> None:
        await append(journal, next(late), seconds)
        await append(journal, body, seconds)

    monkeypatch.setattr(Journal, "append", append_after_late_write)

    assert [await backend_for(rabbitmq).read_identity() for _ in range(3)] == 3 * ["first"]


async def test_the_identity_survives_the_loss_of_its_leader(
    rabbitmq: RabbitmqCluster, breakable_rabbitmq: RabbitmqCluster
) -> None:
    backend = backend_for(rabbitmq)
    identity = await backend.read_identity()
    leader = describe_queue(rabbitmq, "reliamq.identity")["node"]
    (node,) = [node for node in rabbitmq.nodes if node.environment["RABBITMQ_NODENAME"] == leader]
    node.kill()

    async def is_read_unchanged() -> bool:
        with suppress(BrokerUnavailable):
            assert await backend.read_identity() == identity
            return True
        return False

    await eventually(is_read_unchanged)
