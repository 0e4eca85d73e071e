"""S5: the embedded broker's file is restored while a handler runs."""

import pytest

from reliamq.backends import open_backend
from reliamq.parts.replays import as_replayed
from reliamq.spi import Ack, Durability, Release
from reliamq.testing.harness import Stage, bodies
from tests.support.servers.restorable import RestorableFile

pytestmark = pytest.mark.anyio


async def test_an_acknowledgement_from_before_a_restore_does_not_finish_a_new_message(tmp_path):
    broker = RestorableFile(tmp_path)
    stage = Stage(lambda: open_backend(broker.url))
    await stage.declare()

    async with stage.member() as first, stage.member() as second:
        broker.snapshot()
        await stage.publish(stage.message(b"lost"))
        (lost,) = await first.take(1)

        broker.restore()
        await stage.publish(stage.message(b"new"))
        (new,) = await second.take(1)

        assert await first.settle(Ack(lost)) == [Ack(lost)]
        await second.settle(Release(new))
        assert bodies(await second.take(1)) == [b"new"]


async def test_a_replayed_message_reaches_the_group_that_has_finished_it_and_is_not_duplicated_for_another(tmp_path):
    stage = Stage(lambda: open_backend(RestorableFile(tmp_path).url))
    await stage.declare("quick", "slow", durability=Durability.DEVELOPMENT)
    message = stage.message()
    await stage.publish(message)

    async with stage.member("quick") as consumer:
        await consumer.handle(1)
        await stage.publish(as_replayed(message))
        await consumer.handle(1)

    last = stage.message()
    await stage.publish(last)
    async with stage.member("slow") as consumer:
        deliveries = await consumer.handle(2)

    assert [delivery.message.id for delivery in deliveries] == [message.id, last.id]
