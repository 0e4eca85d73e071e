"""A relay's progress while the broker leaves messages unconfirmed."""

import time

import anyio
import pytest

from reliamq.outbox import topic_backoff
from reliamq.spi import InDoubt
from tests.support.databases import servers_in_full
from tests.support.outbox import Recorder, add, drain, relaying
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch):
    monkeypatch.setattr(topic_backoff, "MAX_BACKOFF_SECONDS", 0.01)


class SlowBroker(Recorder):
    """Stores 150 messages per deadline, and begins with those that earlier batches have left."""

    queued = 0

    async def send(self, batch, **options):
        in_time = max(0, 150 - self.queued)
        self.queued = max(0, self.queued + len(batch) - 150)
        confirmed = await super().send(batch[:in_time], **options)
        return [*confirmed, *(InDoubt(message.id, "no confirm in time") for message in batch[in_time:])]


@servers_in_full
async def test_a_backlog_drains_through_a_broker_that_cannot_confirm_a_full_batch(engine, store):
    await add(engine, *((f"account-{number}", number) for number in range(600)))
    broker = SlowBroker()

    await drain(store, broker, batch=2000)

    assert len({message.id for message in broker.stored}) == 600


@servers_in_full
@pytest.mark.parametrize("stuck", [240, 300])
async def test_rows_that_stay_in_doubt_do_not_block_later_rows_of_their_topic(engine, store, stuck):
    await add(engine, *((f"stuck-{number}", number) for number in range(stuck)))
    broker = Recorder(lambda message: InDoubt(message.id, "no quorum") if b"stuck" in message.key else None)

    async with relaying(store, broker, batch=2000):
        for number in range(3):  # each confirm changes which buckets get the full batches
            await eventually(lambda before=broker.calls: broker.calls > before + 2)
            await add(engine, ("ada", number))
            await eventually(lambda number=number: number in broker.numbers("ada"))


@pytest.mark.full
async def test_a_batch_is_not_sent_behind_a_slow_one_if_it_would_end_in_doubt(engine, store):
    seconds = 1.9
    seconds_left = []

    class DistantBroker(Recorder):
        async def send(self, batch, *, deadline, **options):
            seconds_left.append(deadline - time.monotonic())
            await anyio.sleep(seconds)
            return await super().send(batch, deadline=deadline, **options)

    await add(engine, *((f"account-{number}", number) for number in range(200)))

    await drain(store, DistantBroker(), lease=6)

    assert min(seconds_left) > 3 - seconds  # what would be left after waiting for another batch
