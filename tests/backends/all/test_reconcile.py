"""Reconciliation on each broker: it lists exactly the lost messages, repairs them, and raises no false alarm."""

from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

import anyio
import pytest

from tests.backends.all.reconciling import GROUPS, Shop, delete_messages, missing_in, wipe
from tests.core.checkpoints.conftest import BROKERS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.usefixtures("_unhurried_history")]


@dataclass
class Broker:
    name: str
    server: object
    folder: Path

    @property
    def url(self):
        has_default_partitions = self.name not in ("embedded", "kafka")
        return self.server.url + ("&partitions=2" if has_default_partitions else "")


def marks_of(name):
    return [] if name == "embedded" else [pytest.mark.xdist_group(f"reconcile-{name}"), pytest.mark.soak]


@pytest.fixture(scope="module", params=[pytest.param(name, marks=marks_of(name)) for name in BROKERS])
def private_broker(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp(request.param)
    with BROKERS[request.param](folder) as server:
        yield Broker(request.param, server, folder)


@pytest.fixture
async def shop(private_broker, tmp_path, topic):
    """An application that has handled the orders 0 to 3."""
    shop = Shop(private_broker.url, tmp_path, topic)
    await shop.send(range(4))
    await shop.drain()
    await shop.wait_for_effects(range(4))
    return shop


def is_decided(result):
    """Return whether the only unknown messages are those in a backlog that RabbitMQ has counted."""
    return all("only counts the backlog" in reason for totals in result.groups for reason in totals.unknown_reasons)


def messages(group, numbers):
    return {(group, str(number)) for number in numbers}


@pytest.mark.parametrize("loss", ["restore", "wipe", "deletion"])
async def test_exactly_the_lost_messages_are_listed_and_repaired(private_broker, shop, loss):
    broker = private_broker
    await shop.send(range(4, 8))
    if loss == "restore":
        await anyio.to_thread.run_sync(broker.server.snapshot)
    await shop.send(range(8, 12))
    await shop.drain("ledger")
    await shop.wait_for_effects(range(12), "ledger")
    await shop.send(range(12, 16))

    if loss == "restore":
        await anyio.to_thread.run_sync(broker.server.restore)
    elif loss == "wipe":
        await anyio.to_thread.run_sync(wipe, broker.name, broker.server, broker.folder)
    else:
        await delete_messages(broker.name, broker.server, broker.folder, shop.topic)
    lost = messages("ledger", range(12, 16)) | messages("mail", range(8 if loss == "restore" else 4, 16))

    # No worker runs. RabbitMQ cannot list the restored backlog, so any message may be in it.
    expected = set() if (broker.name, loss) == ("rabbitmq", "restore") else lost
    assert missing_in(await shop.reconcile_until(is_decided)) == expected

    # New messages may reuse the positions of the lost ones
    await shop.send(range(16, 20))
    unhandled = await shop.reconcile_until(is_decided)
    assert missing_in(unhandled) == (set() if broker.name == "rabbitmq" else lost)

    await shop.drain()

    async def only_lost_messages_lack_an_effect():
        return await shop.without_effect() == lost

    async with shop.running_worker():
        await eventually(only_lost_messages_lack_an_effect)
        drained = await shop.reconcile_until(lambda result: not result.unknown and result.missing >= len(lost))
        assert missing_in(drained) == lost

        await shop.reconcile_until(repair=True)
        await shop.wait_for_effects(range(20))
        repaired = await shop.reconcile()

    await shop.drain()
    assert {totals.group: (totals.sent, totals.handled) for totals in repaired.groups} == dict.fromkeys(
        GROUPS, (20, 20)
    )
    assert set((await shop.effects()).values()) == {1}


async def test_a_backlog_and_a_paused_group_raise_no_alarm(shop):
    await shop.app().pause("ledger", by="test")
    await shop.send(range(4, 8))

    async def check(pending):
        def has_pending(result):
            assert not result.missing
            return (
                is_decided(result)
                and {totals.group: totals.pending + totals.unknown for totals in result.groups} == pending
            )

        await shop.reconcile_until(has_pending)

    await check({"ledger": 4, "mail": 4})
    async with shop.running_worker() as app:
        await check({"ledger": 4, "mail": 0})
        await app.resume("ledger", by="test")
        await check({"ledger": 0, "mail": 0})


@pytest.mark.parametrize("is_blocking", [True, False], ids=["blocking", "non-blocking"])
async def test_a_long_retry_raises_no_alarm(private_broker, shop, is_blocking):
    shop.retries = {4: is_blocking}
    await shop.send([4, 5], key="shared")
    await shop.send([6])
    waiting = 2 if is_blocking else 1

    def pending_and_unknown(result):
        assert not result.missing
        (ledger,) = [totals for totals in result.groups if totals.group == "ledger"]
        return (
            (ledger.pending + ledger.unknown, 0)
            if is_blocking and is_decided(result)
            else (ledger.pending, ledger.unknown)
        )

    # RabbitMQ cannot list its delay queues
    expected = (0, 1) if private_broker.name == "rabbitmq" and not is_blocking else (waiting, 0)
    for workers in (shop.running_worker(), nullcontext()):
        async with workers:
            await shop.reconcile_until(lambda result: pending_and_unknown(result) == expected and shop.attempted)

    if expected == (0, 1):  # all topics share the delay queues, so the retry would affect later tests
        await anyio.to_thread.run_sync(private_broker.server.wipe)
