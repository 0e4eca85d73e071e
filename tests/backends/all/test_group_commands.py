"""The commands for consumer groups on each broker, while a publisher keeps running."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import anyio
import pytest

from reliamq import GroupSpec
from tests.core.history.reconciling import Order, Refund, Service
from tests.integrations.cli.grouping import dead_letters, handled, reliamq, settle_dead_letter
from tests.support.broker_app import Broker
from tests.support.brokers import ON, broker_params
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.usefixtures("_unhurried_history")]
KEYS = 12
RENAME = "groups rename old new --yes"
WITH_A_LOG = [param for param in broker_params(*ON) if param.values != ("rabbitmq",)]


def release(broker: Broker, folder: Path, **options: Any) -> Service:
    return Service(folder, broker=broker.url_with(partitions=2), durability="development", **options)


class Load:
    """Publishes messages with generated ids, and checks that a group has handled each once and in order.

    Attributes:
        consumer: A service that the publisher does not outrun, even on a busy machine.
    """

    def __init__(self, service: Service) -> None:
        self.service = service
        self.consumer: Service | None = None
        self.keys: dict[str, str] = {}  # by message id, in the order of publishing

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        stop = anyio.Event()

        async def publish(account: str) -> None:
            for number in count():
                if stop.is_set():
                    return

                message = self.service.orders.message(Order(account=account))
                self.keys[message.id] = account
                await self.service.app.publish(message)
                if number % 10 == 0:
                    await self.service.orders.publish(Refund(account=account))
                await anyio.sleep(0.4)
                await eventually(lambda: stop.is_set() or not self._is_ahead())

        async with anyio.create_task_group() as tasks:
            for key in range(KEYS):
                tasks.start_soon(publish, f"account {key}")
            yield
            stop.set()

    def _is_ahead(self) -> bool:
        return (
            self.consumer is not None and len(self.keys) - len(set(handled(self.consumer)) & set(self.keys)) > 2 * KEYS
        )

    async def wait_for(self, more: int) -> None:
        expected = len(self.keys) + more
        await eventually(lambda: len(self.keys) >= expected)

    def check(self, ids: Sequence[str]) -> None:
        assert self._by_key([name for name in ids if name in self.keys]) == self._by_key(list(self.keys))

    def _by_key(self, ids: Sequence[str]) -> dict[str, list[str]]:
        chains = defaultdict(list)
        for message_id in ids:
            chains[self.keys[message_id]].append(message_id)
        return chains


async def publish(service: Service, *ids: str) -> None:
    for message_id in ids:
        await service.orders.publish(Order(account=message_id), id=message_id)


async def test_a_rename_under_load_repeats_and_reorders_nothing(broker: Broker, tmp_path: Path) -> None:
    load = Load(release(broker, tmp_path))
    has_log = load.service.app.backend.capabilities.keeps_finished
    effects = "repeatable" if has_log else "transaction"
    old = release(broker, tmp_path).handle("old", effects=effects)
    new = release(broker, tmp_path).handle("new", effects=effects)
    old.rejected |= {"early dead", "early replay", "dead", "dropped"}
    old.postponed.add("retry")
    await old.start()
    load.consumer = old

    async with load.service.app, load.running():
        async with old.running(old.app.run_worker):
            await publish(load.service, "early dead", "early replay")
            await eventually(lambda: len(old.effects) > 100)
            assert "Stop the workers" in (await reliamq(new, RENAME, code=1)).stderr

            await publish(load.service, "retry", "dead", "dropped")
            await load.wait_for(100)

            async def has_settled() -> bool:
                return len(await dead_letters(old)) == 4

            await eventually(has_settled)
            load.consumer = None

        await settle_dead_letter(old, "drop", "dropped")
        await settle_dead_letter(old, "replay", "early replay")
        await load.wait_for(200)
        await reliamq(new, RENAME)

        async with new.running(new.app.run_worker):
            await eventually(lambda: len(new.effects) > 200)

    await new.work()
    load.check([*handled(old), *handled(new)])
    assert sorted(name for name in handled(new) if name not in load.keys) == ["early replay", "retry"]
    assert await dead_letters(new) == [("new", "dead"), ("new", "early dead")]
    assert "\told\t" not in (await reliamq(new, "groups list")).stdout


@pytest.mark.parametrize("broker", WITH_A_LOG, indirect=True)
async def test_a_rename_skips_what_was_settled_behind_many_delayed_messages(broker: Broker, tmp_path: Path) -> None:
    old = release(broker, tmp_path).handle("old", effects="repeatable")
    new = release(broker, tmp_path).handle("new", effects="repeatable")

    delayed = [f"delayed {number}" for number in range(6000)]
    async with old.app:
        for start in range(0, len(delayed), 200):  # all at once would miss their deadline on a busy machine
            async with anyio.create_task_group() as tasks:
                for message_id in delayed[start : start + 200]:
                    tasks.start_soon(partial(old.orders.publish, Order(), id=message_id, delay=timedelta(hours=1)))
        await old.orders.publish(Order(), id="handled")
        await old.work(retrying=len(delayed))
        await old.orders.publish(Order(), id="pending")

    await reliamq(new, RENAME)
    await new.work(retrying=len(delayed))
    assert handled(new) == ["pending"]


async def test_a_backfill_under_load_gives_a_group_each_missed_message_once(broker: Broker, tmp_path: Path) -> None:
    before = release(broker, tmp_path).handle("billing", effects="repeatable")
    past = Load(before)
    async with before.app:
        for key in range(KEYS):
            order = Order(account=f"account {key}")
            ids = [before.orders.message(order).id for _ in range(45)]
            past.keys |= dict.fromkeys(ids, order.account)
            await before.send(ids, order)
        await before.work()

    def with_late_group() -> Service:
        service = release(broker, tmp_path, groups=[GroupSpec("late", start="latest")])
        return service.handle("billing", effects="repeatable").handle("late")

    shop = with_late_group()
    load = Load(shop)
    load.consumer = shop
    async with shop.running(shop.app.run_worker), load.running():
        await eventually(lambda: len(shop.effects) > 50)
        assert "540 messages sent" in (await reliamq(with_late_group(), "groups backfill late --since 1h --yes")).stdout
    await shop.work()

    late = [message_id for group, message_id in shop.effects if group == "late"]
    past.check(late)
    load.check(late)
    assert not [name for group, name in shop.effects if group == "billing" and name in past.keys]
    assert "backfill" not in (await reliamq(shop, "groups list")).stdout


async def test_groups_are_declared_listed_and_removed(broker: Broker, tmp_path: Path) -> None:
    before = release(broker, tmp_path, groups=["audit"]).handle("billing")
    planned = (await reliamq(before, "declare --dry-run")).stdout
    assert "would create topic 'orders'\nwould create group 'audit' of topic 'orders'\n" in planned
    assert " is missing" not in planned
    assert "created topic 'orders'\ncreated group 'audit'" in (await reliamq(before, "declare")).stdout
    await before.send(["a", "b"])

    shop = release(broker, tmp_path).handle("billing")
    assert "orders\taudit\t2\t" in (await reliamq(shop, "groups list")).stdout
    assert "2 pending messages" in (await reliamq(shop, "groups remove audit --yes")).stdout

    await shop.work()
    assert "audit" not in (await reliamq(shop, "groups list")).stdout
    assert [(totals.group, totals.missing) for totals in (await shop.app.reconcile()).groups] == [("billing", 0)]


@pytest.mark.xdist_group("redis")
async def test_leases_in_redis_follow_a_rename(redis: Any, tmp_path: Path) -> None:
    def with_group(group: str) -> Service:
        return Service(tmp_path, leases=redis.url, durability="development").handle(group, effects="lease")

    old = with_group("old")
    await old.send(["handled"])
    await old.work()
    await old.send(["pending"])

    new = with_group("new")
    assert "leases outside the database" in (await reliamq(new, RENAME, code=1)).stderr
    await reliamq(new, f"{RENAME} --allow-repeats")

    async with new.app:
        await new.app.publish(replace(new.orders.message(Order(), id="handled"), only_group="new"))
    await new.work()
    assert handled(new) == ["pending"]


@pytest.mark.parametrize(
    "server", [pytest.param(name, marks=pytest.mark.full(name)) for name in ("postgresql", "mysql")]
)
async def test_the_records_follow_a_rename_on_each_database(
    request: pytest.FixtureRequest, tmp_path: Path, server: str
) -> None:
    database = request.getfixturevalue(f"{server}_url")

    def with_group(group: str) -> Service:
        return Service(tmp_path, database=database).handle(group).handle(group, Refund, effects="lease")

    old = with_group("old")
    assert "created table 'reliamq_outbox'" in (await reliamq(old, "declare")).stdout
    old.rejected.add("dropped")
    await old.send(["handled", "dropped"])
    await old.send(["refund"], Refund())
    await old.work()
    await settle_dead_letter(old, "drop", "dropped")

    new = with_group("new")
    await reliamq(new, RENAME)
    await reliamq(new, RENAME)
    assert await new.counts("new") == {"handled": 2, "dropped": 1}
