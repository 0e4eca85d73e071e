"""A loss does not hide in a backlog, however long that is, and a backlog without a loss raises no alarm."""

import logging
from datetime import UTC, datetime, timedelta

import pytest

from reliamq import outbox
from reliamq.history.reconciliation.continuous import rounds
from reliamq.history.tracking import observation
from tests.core.history.reconciling import Order, Service, counts_of, totals_of
from tests.support.brokers import ON
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.usefixtures("_unhurried_history")]

LONG = 10_500
LOST = ("lost-1", "lost-2", "lost-3")


def on(*names):
    return [pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in names]


@pytest.fixture(params=["embedded", *on("kafka", "redis", "nats", "postgresql")])
def create_shop(request, tmp_path):
    broker = {}
    if request.param != "embedded":
        url = ON[request.param](request.getfixturevalue(request.param)).with_long_timeouts().url_with(partitions=2)
        broker = {"broker": url, "durability": "development"}
    return lambda **settings: Service(tmp_path, **broker, **settings).handle("billing")


async def send(shop, count, prefix="order"):
    await shop.send(f"{prefix}-{number}" for number in range(count))


async def lose(shop):
    """Record messages as sent without giving them to the broker."""
    async with shop.app, shop.app.outbox_store() as store:
        async with shop.app.transaction() as session:
            for message_id in LOST:
                outbox.add(session, shop.orders, Order(), id=message_id)
        rows = await store.claim("lossy", limit=len(LOST), lease=timedelta(minutes=1))
        await store.settle("lossy", confirmed=rows, rejected=[])


async def next_status(shop, condition=lambda status: True):
    now = datetime.now(UTC)

    async def find():
        status = await shop.app.reconciliation_status()
        return status if status is not None and status.checked_at > now and condition(status) else None

    return await eventually(find)


async def test_the_losses_in_a_long_backlog_are_found_and_repaired(create_shop, monkeypatch):
    shop = create_shop()
    await send(shop, LONG)
    await lose(shop)

    result = await shop.app.reconcile()
    assert counts_of(result) == {"pending": LONG, "missing": len(LOST)}
    assert totals_of(result).missing_ids == LOST

    monkeypatch.setattr(observation, "LOOKUP_SCAN_SECONDS", observation.SCAN_SECONDS)
    for message_id, state in ((f"order-{LONG - 1}", "pending"), (LOST[0], "missing")):
        (message,) = (await shop.app.history(message_id)).messages
        assert [outcome.state for outcome in message.groups] == [state]

    await shop.app.reconcile(repair=True)
    assert await shop.counts() == {"pending": LONG + len(LOST)}

    monkeypatch.setattr(observation, "SCAN_SECONDS", 0)
    out_of_time = await shop.app.reconcile()
    assert counts_of(out_of_time) == {"unknown": LONG + len(LOST)}
    assert "billing" in [entry.group for entry in out_of_time.unchecked]


@pytest.mark.parametrize("create_shop", on("rabbitmq"), indirect=True)
async def test_a_counted_backlog_is_not_checked_and_shows_the_number_of_its_losses(create_shop, monkeypatch, caplog):
    monkeypatch.setattr(rounds, "DELAY_SECONDS", 0.0)
    monkeypatch.setattr(rounds, "SEGMENT_ROWS", 5)  # no segment has more messages than the backlog
    shop = create_shop()
    await send(shop, 10, "early")
    await send(shop, 10, "late")
    assert await shop.counts() == {"unknown": 20}

    watcher = create_shop(reconcile={"every": "200ms", "repair": True})
    async with watcher.running(watcher.app.run_relay):
        healthy = await next_status(shop)
    assert (healthy.missing, healthy.unknown) == (0, 0)
    assert "billing" in [entry.group for entry in healthy.unchecked]
    assert not [
        record for record in caplog.records if record.name == "reliamq.history" and record.levelno > logging.INFO
    ]

    await lose(shop)
    async with watcher.running(watcher.app.run_relay):
        assert (await next_status(shop, lambda status: status.missing)).missing == len(LOST)
        assert "at least 3 messages are missing" in caplog.text

        async with watcher.running(watcher.app.run_worker):
            await eventually(lambda: len(watcher.effects) == 20 + len(LOST))
            await next_status(shop, lambda status: not status.missing)


@pytest.mark.parametrize("create_shop", on("rabbitmq"), indirect=True)
async def test_a_counted_backlog_that_is_being_consumed_raises_no_alarm(create_shop):
    shop = create_shop()
    await send(shop, 2000)

    async def is_handled():
        counts = await shop.counts()
        assert "missing" not in counts
        return counts == {"handled": 2000}

    async with shop.running(shop.app.run_worker):
        await shop.wait_while_handling(is_handled)


@pytest.mark.parametrize("create_shop", ["embedded"], indirect=True)
async def test_a_message_that_stays_unlisted_for_hours_raises_the_unknown_alert(create_shop, monkeypatch):
    monkeypatch.setattr("reliamq.parts.pending.MAX_LISTED_MESSAGES", 0)
    monkeypatch.setattr("reliamq.history.reconciliation.continuous.job.BACKGROUND_SCAN_SECONDS", 0)
    shop = create_shop()
    await send(shop, 2)
    await shop.age(7200)

    watcher = create_shop(reconcile={"every": "200ms"})
    async with watcher.running(watcher.app.run_relay):
        await next_status(shop, lambda status: status.unknown == 2)
