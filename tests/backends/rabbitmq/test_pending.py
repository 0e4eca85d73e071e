"""A listing of pending messages depends on the consumers' reports."""

import anyio
import pytest

from reliamq.backends import open_backend
from reliamq.testing.harness import Stage
from reliamq_rabbitmq import status
from reliamq_rabbitmq.consuming.member_list import MemberList
from tests.support.brokers import ON
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("rabbitmq")]


@pytest.mark.full
async def test_a_listing_waits_for_a_busy_consumer(rabbitmq, monkeypatch):
    send_reports = MemberList._send_reports

    async def send_late(member_list):
        if member_list._reply_queues:
            await anyio.sleep(1.2 * status.REPORT_TIMEOUT_SECONDS)
        await send_reports(member_list)

    monkeypatch.setattr(MemberList, "_send_reports", send_late)
    stage = Stage(lambda: open_backend(ON["rabbitmq"](rabbitmq).with_long_timeouts().url_with(partitions=1)))
    message = stage.message()
    await stage.declare("g")
    await stage.publish(message)

    async def listed_ids():
        (listing,) = (await stage.backend.list_pending([(stage.topic, "g")])).values()
        return None if isinstance(listing, str) else set(listing.ids)

    async with stage.member() as consumer:
        await consumer.take(1)
        assert await eventually(listed_ids) == {message.id}
