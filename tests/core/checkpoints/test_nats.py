"""S5: a NATS stream loses its end while the groups' progress survives, as in a power cut without `sync_interval`."""

import time
from collections import defaultdict
from contextlib import asynccontextmanager, suppress
from datetime import datetime, timedelta

import anyio
import nats
import pytest

from reliamq import BrokerUnavailable, Delivery, Plain, Rejected, Reliamq, Settings, Unconfirmed
from reliamq_nats.records import Reader
from tests.core.checkpoints.ledger import Ledger, Payment, loss_reports, wait_for_loss_report
from tests.support.outbox import running
from tests.support.servers.restorable import run_restorable_nats
from tests.support.tiers import full
from tests.support.waiting import eventually

pytestmark = [pytest.mark.server, pytest.mark.anyio]


@pytest.fixture
def server(tmp_path):
    with run_restorable_nats(tmp_path) as restorable:
        yield restorable


def only_stream(server, name):
    """Let snapshot and restore affect one stream, and not the metadata stream with the groups' progress."""
    server.data = server.data / "jetstream" / "$G" / "streams" / name


async def handle_and_truncate(ledger, server):
    """Return the time of the last message that survives."""
    await ledger.publish([0])
    published_at = time.time()
    await ledger.wait_until_booked(0)
    only_stream(server, "reliamq-topic-payments")
    await anyio.to_thread.run_sync(server.snapshot)

    await ledger.publish(range(100, 120))
    await ledger.wait_until_booked(119)
    await ledger.wait_until_idle()
    return published_at


@pytest.mark.full
@pytest.mark.parametrize("later", [range(200, 205), range(200, 230)], ids=["fewer", "more"])
@pytest.mark.parametrize("worker", ["running", "restarted"])
async def test_messages_at_reused_sequence_numbers_are_handled(server, tmp_path, caplog, worker, later):
    ledger = Ledger(server.url, f"sqlite:///{tmp_path}/app.db")

    async with ledger.running():
        surviving_at = await handle_and_truncate(ledger, server)
        assert loss_reports(caplog) == []
        if worker == "running":
            await anyio.to_thread.run_sync(server.restore)
            await ledger.publish(later)
            await ledger.wait_until_booked(later[-1])

    if worker == "restarted":
        await anyio.to_thread.run_sync(server.restore)
        async with ledger.running(worker=False):
            await ledger.publish(later)
            assert [group.unfinished for group in await ledger.groups()] == [len(later)]
        async with ledger.running():
            await ledger.wait_until_booked(later[-1])

    assert await ledger.booked() == [0, *range(100, 120), *later]
    since = (await wait_for_loss_report(caplog)).split(" between ")[1].split()[0]
    assert datetime.fromisoformat(since).timestamp() <= surviving_at


@asynccontextmanager
async def jetstream_of(server):
    async with await nats.connect(server.url.partition("?")[0]) as client:
        yield client.jetstream(timeout=30)


@pytest.mark.full
async def test_an_external_stream_that_was_restored_is_read_from_its_surviving_end(server, caplog):
    app = Reliamq(Settings(broker=server.url, durability="development"))
    payments = app.topic("payments", Payment, external=Plain())
    handled = []

    @app.handler(payments, group="ledger", effects="repeatable")
    async def book(payment: Payment) -> None:
        handled.append(payment.number)

    async def write(numbers):
        async with jetstream_of(server) as streams:
            for number in numbers:
                await streams.publish("payments", Payment(number=number).model_dump_json().encode())

    async with jetstream_of(server) as streams:
        await streams.add_stream(name="payments", subjects=["payments"])
    await write([0])
    only_stream(server, "payments")
    server.snapshot()

    async with app, running(app.run_worker):
        await write(range(100, 120))
        await eventually(lambda: len(handled) == 21)

    server.restore()
    await write(range(200, 230))
    async with app, running(app.run_worker):
        await eventually(lambda: len(handled) >= 51)

    assert sorted(handled) == [0, *range(100, 120), *range(200, 230)]
    await wait_for_loss_report(caplog)


@pytest.mark.full
async def test_a_deleted_stream_is_created_again(server, tmp_path, caplog):
    ledger = Ledger(server.url, f"sqlite:///{tmp_path}/app.db")

    async with ledger.running():
        await ledger.publish([1])
        await ledger.wait_until_booked(1)
        async with jetstream_of(server) as streams:
            await streams.delete_stream("reliamq-topic-payments")

        await ledger.publish([2])

        await ledger.wait_until_booked(2)
        await wait_for_loss_report(caplog)


@pytest.mark.full
async def test_groups_that_read_the_same_partition_keep_their_consumers(server):
    """A new consumer makes every partition check for a truncation, which must not cause more new consumers."""
    app = Reliamq(Settings(broker=f"{server.url}&partitions=1", durability="development"))
    payments = app.topic("payments", Payment)
    handled = []
    created = []

    async def book(payment: Payment) -> None:
        handled.append(payment.number)

    async def record_creation(request):
        created.append(request.subject)

    for group in ("ledger", "audit", "mail"):
        app.handler(payments, group=group, effects="repeatable")(book)

    async with await nats.connect(server.url.partition("?")[0]) as client:
        await client.subscribe("$JS.EVENT.ADVISORY.CONSUMER.CREATED.>", cb=record_creation)
        await client.flush()

        async with app, running(app.run_worker):
            for number in range(30):
                await payments.publish(Payment(number=number))
                await eventually(lambda number=number: handled.count(number) == 3)

    assert 1 <= len(created) <= 9


class DelayedPull:
    """Once armed, delays the next pull that returns records, as a server does that fails before it has ended the batch.

    It must exist before the worker starts, because a pull that is already waiting would not be intercepted.
    """

    def __init__(self, monkeypatch):
        self.is_armed = False
        self.has_records = anyio.Event()
        self.may_return = anyio.Event()
        pull = Reader._pull

        async def delayed_pull(reader, *arguments):
            messages = await pull(reader, *arguments)
            records = [message for message in messages if message.reply]
            if not records or not self.is_armed or self.has_records.is_set():
                return messages

            self.has_records.set()
            await self.may_return.wait()
            return records

        monkeypatch.setattr(Reader, "_pull", delayed_pull)


@pytest.mark.parametrize("other_group", full("reading", "full"))
async def test_lost_records_that_arrive_after_a_reconnect_do_not_hide_their_successors(
    server, monkeypatch, other_group
):
    """One group's read spans the restore, while another group of the same process reads the restored stream."""
    if other_group == "full":  # it then leaves its consumer idle, and the delayed group continues with that consumer
        monkeypatch.setattr("reliamq.logkit.partition.MAX_BUFFERED_MESSAGES", 1)
    app = Reliamq(Settings(broker=f"{server.url}&partitions=1", durability="development"))
    payments = app.topic("payments", Payment, key=lambda payment: "account")
    groups_by_number = defaultdict(set)
    may_finish = anyio.Event()
    delayed = DelayedPull(monkeypatch)

    async def book(payment: Payment, delivery: Delivery) -> None:
        groups_by_number[payment.number].add(delivery.group)
        if other_group == "full" and payment.number == 200 and len(groups_by_number[200]) == 1:
            await may_finish.wait()

    async def wait_until_handled(number, *, groups):
        await eventually(lambda: len(groups_by_number[number]) >= groups)

    async def publish_and_wait(number, *, groups):
        async def is_published():
            with suppress(BrokerUnavailable, Rejected, Unconfirmed):  # the server has just restarted
                await payments.publish(Payment(number=number))
                return True
            return False

        await eventually(is_published)
        await wait_until_handled(number, groups=groups)

    for group in ("ledger", "audit"):
        app.handler(payments, group=group, effects="repeatable", timeout=timedelta(minutes=5))(book)

    async with app, running(app.run_worker):
        await publish_and_wait(0, groups=2)
        only_stream(server, "reliamq-topic-payments")
        await anyio.to_thread.run_sync(server.snapshot)

        delayed.is_armed = True
        await publish_and_wait(100, groups=1)
        await eventually(delayed.has_records.is_set)
        await anyio.to_thread.run_sync(server.restore)
        await publish_and_wait(200, groups=1)

        delayed.may_return.set()
        await publish_and_wait(201, groups=1)
        may_finish.set()
        await wait_until_handled(201, groups=2)

    assert groups_by_number[200] == {"ledger", "audit"}
