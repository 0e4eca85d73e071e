"""Renaming a group back republishes its backlog. After an interruption, publishers write behind the first part."""

import pytest

from reliamq import BrokerUnavailable
from reliamq.operations.groups import handover, transfer
from tests.core.history.reconciling import Service
from tests.integrations.cli.grouping import handled, reliamq
from tests.integrations.cli.rolling_back import follow, publish, rename

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.full("core"),  # a single node is enough
    pytest.mark.xdist_group("rabbitmq"),
    pytest.mark.usefixtures("_unhurried_history", "_short_extended_lease"),
]


async def test_the_backlog_arrives_once_and_in_order(rabbitmq, tmp_path, monkeypatch):
    url = f"{rabbitmq.url}?replicas={rabbitmq.size}&management_url={rabbitmq.management_url}&partitions=2&prefetch=4"
    ids = [str(number) for number in range(3, 20)]
    send_in_order = handover.send_in_order
    sent = []

    def release(group):
        return Service(tmp_path, broker=url, durability="development").handle(group, effects="repeatable")

    async def fail_midway(send, messages, **options):
        await send_in_order(send, messages, **options)
        sent.extend(messages)
        if len(sent) >= 8:
            raise BrokerUnavailable("the broker", "interrupted")

    await rename(release)
    old = release("old")
    async with old.app:
        await publish(old, *ids[1:-1])

    with monkeypatch.context() as patch:
        patch.setattr(transfer, "BATCH", 2)
        patch.setattr(handover, "send_in_order", fail_midway)
        assert "interrupted" in (await reliamq(old, "groups rename new old --yes", code=None)).output

    async with old.app:
        await publish(old, ids[-1])
    await follow(old, "`reliamq groups rename new old`")
    await old.work()

    assert handled(old) == ids
