"""Non-blocking retries with a long delay, which wait outside their stream (C1, C4, C6)."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path

import anyio
import pytest
from redis import Redis

from reliamq import Delivery as HandlerDelivery, RetryAfter
from reliamq.spi import Ack, BrokerUnavailable, Confirmation, Delivery, Message, Retry, Subscription
from reliamq_redis.catalog.names import PartitionKeys
from reliamq_redis.consuming.partition import MAX_POLL_SECONDS
from reliamq_redis.consuming.subscription import open_subscription
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import RedisSettings
from tests.backends.redis.helpers import LEASE, deadline_in, declare, drain, make_message, poll_until, receive
from tests.support.broker_app import Order, make_app, publish, running_worker
from tests.support.brokers import on_redis
from tests.support.servers.proxy import Proxy
from tests.support.servers.redis import RedisServers
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("frequent_polls")]
MINUTE = timedelta(minutes=1)
DAYS = timedelta(days=3)


@pytest.fixture
def settings(settings: RedisSettings) -> RedisSettings:
    """Settings with one partition per topic."""
    return settings.model_copy(update={"lanes": 1})


@pytest.fixture
def low_threshold(monkeypatch: pytest.MonkeyPatch) -> None:
    """Move non-blocking retries out of their stream if the delay is above half a second."""
    monkeypatch.setattr("reliamq_redis.consuming.subscription.LONG", timedelta(seconds=0.5))


@dataclass
class PartitionState:
    """The server's state of the group `g` in the only partition of a topic."""

    primary: Redis
    keys: PartitionKeys

    def pending(self) -> int:
        return int(self.primary.xpending(self.keys.stream, "g")["pending"])

    def owner(self) -> int:
        """Return the fencing token of the partition's latest owner."""
        return int(self.primary.hget(self.keys.state, "token") or 0)

    def delayed(self) -> dict[bytes, float]:
        """Return the delayed retries, each with the seconds until it is due."""
        seconds, microseconds = self.primary.time()
        now = seconds + microseconds / 1e6
        found = {
            name: score / 1000 - now for name, score in self.primary.zrange(self.keys.delayed, 0, -1, withscores=True)
        }
        assert set(self.primary.hkeys(self.keys.waiting)) == set(found)
        return found

    def make_due(self) -> None:
        """Make all delayed retries due."""
        self.primary.zadd(self.keys.delayed, dict.fromkeys(self.delayed(), 1))


@pytest.fixture
def state(servers: RedisServers, topic: str) -> Iterator[PartitionState]:
    with servers.client(servers.primary) as primary:
        yield PartitionState(primary, PartitionKeys(topic, 0, "g"))


async def send(settings: RedisSettings, *messages: Message) -> None:
    async with open_publisher(settings) as publisher:
        outcomes = await publisher.send(messages, deadline=deadline_in(TIMEOUT_SECONDS))
    assert {type(delivery) for delivery in outcomes} == {Confirmation}


async def postpone(consumer: Subscription, deliveries: Sequence[Delivery], delay: timedelta = MINUTE) -> None:
    assert not await consumer.settle([Retry(delivery, delay, keep_order=False) for delivery in deliveries])


def texts(deliveries: Sequence[Delivery]) -> list[str]:
    return [delivery.message.body.decode() for delivery in deliveries]


# --- Waiting --------------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_a_delayed_retry_survives_a_worker_restart_with_its_attempt_count(
    servers: RedisServers, tmp_path: Path, low_threshold: None, frequent_polls: None
) -> None:
    """C4 C6"""
    app = make_app(on_redis(servers), tmp_path, partitions=1, lease=30, member_timeout_seconds=30)
    attempts = list[tuple[int, int]]()
    orders = app.topic(f"delays-{time.time_ns()}", Order, key=lambda order: order.account)

    @app.handler(orders, group="g", effects="repeatable")
    async def handle(order: Order, delivery: HandlerDelivery) -> None:
        attempts.append((order.number, delivery.attempt))
        if order.number == 0 and delivery.attempt <= 2:
            raise RetryAfter(timedelta(seconds=2), reason="not yet", keep_order=False)

    async with app:
        await publish(app, orders.name, range(3), accounts=1)
        async with running_worker(app):
            began = time.monotonic()
            await eventually(lambda: len(attempts) >= 3)
        async with running_worker(app):
            await eventually(lambda: len(attempts) == 5)
            assert time.monotonic() - began >= 4

    assert attempts == [(0, 1), (1, 1), (2, 1), (0, 2), (0, 3)]


async def test_delayed_retries_do_not_count_against_the_prefetch(
    settings: RedisSettings, topic: str, state: PartitionState
) -> None:
    """C6 C10"""
    await send(settings, *[make_message(topic, f"{number}") for number in range(30)])
    small = settings.model_copy(update={"prefetch": 10})
    async with open_subscription(small, topic, "g", LEASE) as consumer:
        for first in (0, 10, 20):
            received = await receive(consumer, 10)
            assert texts(received) == [f"{number}" for number in range(first, first + 10)]
            await postpone(consumer, received)
        assert state.pending() == 0
        assert len(state.delayed()) == 30
        assert not state.primary.exists(state.keys.attempts)


async def test_a_retry_is_delivered_only_when_it_is_due(
    settings: RedisSettings, topic: str, state: PartitionState
) -> None:
    """C6: the server's clock decides."""
    await send(settings, make_message(topic, "one"))
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        held = await receive(consumer, 1)
        began = time.monotonic()
        await postpone(consumer, held, timedelta(seconds=31))
        (remaining,) = state.delayed().values()
        assert 30.9 - (time.monotonic() - began) < remaining <= 31
        assert not await consumer.receive(1, max_bytes=1, wait=timedelta(seconds=0.6))
        state.make_due()
        (again,) = await receive(consumer, 1)
        assert (again.failures, again.crashes, again.message.body) == (1, 0, b"one")
        await consumer.settle([Ack(again)])
    assert not state.delayed()
    assert state.pending() == 0


@pytest.mark.full
async def test_a_short_delay_does_not_wait_for_a_longer_one(
    settings: RedisSettings, topic: str, state: PartitionState, low_threshold: None
) -> None:
    """C6"""
    waits = {"days": DAYS, "minute": MINUTE, "4": timedelta(seconds=4), "2.5": timedelta(seconds=2.5)}
    await send(settings, *[make_message(topic, text) for text in waits])
    received: list[tuple[str, float]] = []
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        held = await receive(consumer, len(waits))
        began = time.monotonic()
        assert not await consumer.settle(
            [Retry(delivery, waits[text], keep_order=False) for delivery, text in zip(held, waits, strict=True)]
        )
        while len(received) < 2:
            for delivery in await consumer.receive(10, max_bytes=1 << 20, wait=timedelta(seconds=20)):
                received.append((delivery.message.body.decode(), time.monotonic() - began))
                await consumer.settle([Ack(delivery)])
    assert [text for text, _ in received] == ["2.5", "4"]
    assert all(float(text) <= waited for text, waited in received), received
    minute, days = sorted(state.delayed().values())
    assert 59.9 - (time.monotonic() - began) < minute <= 60
    assert days - minute == pytest.approx((DAYS - MINUTE).total_seconds(), abs=30)


async def test_short_and_blocking_retries_stay_in_their_stream(
    settings: RedisSettings, topic: str, state: PartitionState
) -> None:
    """C3 C6: later messages of its key wait."""
    await send(
        settings,
        make_message(topic, "keeps"),
        make_message(topic, "short", "another key"),
        make_message(topic, "behind"),
    )
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        blocking, short, behind = await receive(consumer, 3)
        await consumer.settle([Retry(blocking, MINUTE), Retry(short, timedelta(seconds=30), keep_order=False)])
        assert list(await consumer.settle([Ack(behind)])) == [Ack(behind)], "revoked, because its key is blocked"
        assert not state.delayed()
        assert state.pending() == 3


@pytest.mark.full
async def test_a_retry_is_delivered_before_a_long_lease_is_renewed(
    settings: RedisSettings, topic: str, low_threshold: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C6: the first renewal is after 200 s, which is beyond the timeout of `receive`."""
    monkeypatch.setattr("reliamq_redis.consuming.partition.MAX_POLL_SECONDS", MAX_POLL_SECONDS)  # the default
    long_lease = settings.model_copy(update={"member_timeout_seconds": 600.0})
    await send(settings, make_message(topic, "one"))
    async with open_subscription(long_lease, topic, "g", timedelta(minutes=10)) as consumer:
        held = await receive(consumer, 1)
        began = time.monotonic()
        await postpone(consumer, held, timedelta(seconds=4))
        await receive(consumer, 1)
        assert time.monotonic() - began >= 4


# --- Redelivery -----------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_a_message_is_unchanged_after_repeated_delayed_retries(
    settings: RedisSettings, topic: str, state: PartitionState
) -> None:
    """C4 C6"""
    headers = {"ü": "☃\x00\n", "": "", "header-x": "1", "reliamq-attempts": "9,9,9,9,9,9", "colour": "red"}
    originals = [
        replace(make_message(topic, "", headers=headers, sequence=7), key=b"\xff\x00k", body=bytes(range(256)) * 3_000),
        replace(make_message(topic, "", key=None, content_type="application/octet-stream"), body=b""),
        replace(make_message(topic, "", headers={f"header {number}": "ä" for number in range(3_400)}), key=b""),
        replace(make_message(topic, "for g"), only_group="g"),
    ]
    await send(settings, *originals)
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        for failures in range(4):
            received = {delivery.message.id: delivery for delivery in await receive(consumer, 4)}
            for original in originals:
                delivery = received[original.id]
                assert replace(delivery.message, headers={}) == replace(original, headers={})
                assert dict(delivery.message.headers) == dict(original.headers)
                assert (delivery.failures, delivery.crashes) == (failures, 0)
            await postpone(consumer, list(received.values()))
            state.make_due()


async def test_attempt_counts_are_preserved_and_uncounted_retries_do_not_raise_them(
    settings: RedisSettings, topic: str, state: PartitionState
) -> None:
    """C4: attempts that ended in a crash count too."""
    await send(settings, make_message(topic, "one"))
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        await receive(consumer, 1)
    entry = state.primary.xpending_range(state.keys.stream, "g", "-", "+", 1)[0]["message_id"]
    state.primary.hset(state.keys.attempts, entry, "1,1,1,0,0,1")  # a consumer started the message
    state.primary.hset(state.keys.state, mapping={"member": "crashed", "until": 1})  # and crashed
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        for counts, attempts in ((True, (1, 2)), (False, (2, 2)), (True, (2, 2))):
            (delivery,) = await receive(consumer, 1)
            assert (delivery.failures, delivery.crashes) == attempts
            assert not await consumer.settle([Retry(delivery, MINUTE, keep_order=False, counts=counts)])
            assert not state.primary.exists(state.keys.attempts)
            state.make_due()
        (delivery,) = await receive(consumer, 1)
        await consumer.begin([delivery])
    assert state.primary.hvals(state.keys.attempts) == [b"3,2,0,1,0,0"], "the uncounted attempt is not included"


async def test_a_retry_is_delivered_only_to_its_own_group(
    servers: RedisServers, settings: RedisSettings, low_threshold: None
) -> None:
    """C6 C9"""
    topic = await declare(settings, "g", "h")
    await send(settings, make_message(topic, "one"), make_message(topic, "two"))
    async with open_subscription(settings, topic, "g", LEASE) as g, open_subscription(settings, topic, "h", LEASE) as h:
        await h.settle([Ack(delivery) for delivery in await receive(h, 2)])
        await postpone(g, await receive(g, 2), timedelta(seconds=1))
        await g.settle([Ack(delivery) for delivery in await receive(g, 2)])
        with servers.client(servers.primary) as primary:
            stream = PartitionKeys(topic, 0, "h").stream
            await poll_until(  # the other group has skipped the retries
                h, lambda: not any(group["lag"] or group["pending"] for group in primary.xinfo_groups(stream))
            )

            for group in ("g", "h"):
                keys = PartitionKeys(topic, 0, group)
                assert primary.xlen(keys.stream) == 4
                assert primary.xpending(keys.stream, group)["pending"] == 0
                assert primary.exists(keys.attempts, keys.delayed, keys.waiting) == 0


async def test_a_retry_is_delivered_after_its_original_entry_was_trimmed(
    servers: RedisServers, settings: RedisSettings, low_threshold: None
) -> None:
    """C6 C9"""
    settings = settings.model_copy(update={"trim_interval_seconds": 0.2})
    topic = await declare(settings, "g", retention=timedelta(0))
    await send(settings, *[make_message(topic, f"{number}", f"{number}") for number in range(300)])
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        await postpone(consumer, await receive(consumer, 300))
        with servers.client(servers.primary) as primary:
            await poll_until(consumer, lambda: primary.xlen(PartitionKeys(topic, 0, "g").stream) <= 200)
            PartitionState(primary, PartitionKeys(topic, 0, "g")).make_due()
        assert sorted(texts(await receive(consumer, 300)), key=int) == [f"{number}" for number in range(300)]


@pytest.mark.full
async def test_two_thousand_due_retries_are_each_delivered_once(
    settings: RedisSettings, topic: str, state: PartitionState, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C6: they return in batches of a hundred, without waiting for the next poll."""
    await send(settings, *[make_message(topic, f"{number}", f"key {number % 7}") for number in range(2_000)])
    many = settings.model_copy(update={"prefetch": 2_000})
    async with open_subscription(many, topic, "g", LEASE) as consumer:
        await postpone(consumer, await receive(consumer, 2_000))
        assert len(state.delayed()) == 2_000

        state.make_due()
        received = await receive(consumer, 1)
        monkeypatch.setattr("reliamq_redis.consuming.partition.seconds_until_turn", lambda name, interval: 3600.0)
        received += await receive(consumer, 1_999)
        assert Counter(texts(received)) == Counter(f"{number}" for number in range(2_000))
        assert {delivery.failures for delivery in received} == {1}
        await consumer.settle([Ack(delivery) for delivery in received])
    assert not state.delayed()
    assert state.pending() == 0


# --- Failures -------------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_retries_survive_a_restart_of_the_primary_and_of_the_consumer(
    breakable: RedisServers, settings: RedisSettings, topic: str, state: PartitionState, low_threshold: None
) -> None:
    """C6: the retry is written to disk together with the acknowledgement."""
    await send(settings, *[make_message(topic, f"{number}", f"{number}") for number in range(50)])
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        early = await receive(consumer, 25, retry=True)
        await postpone(consumer, early)
        rest = await receive(consumer, 25, retry=True)
        await anyio.to_thread.run_sync(breakable.primary.kill)
        await anyio.to_thread.run_sync(breakable.start)
    assert len(state.delayed()) == 25
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        first = await receive(consumer, 25, retry=True)
        assert sorted(texts(first)) == sorted(texts(rest))
        await consumer.settle([Ack(delivery) for delivery in first])
    assert len(state.delayed()) == 25, "the retries are not due yet"
    state.make_due()
    async with open_subscription(settings, topic, "g", LEASE) as consumer:
        second = await receive(consumer, 25, retry=True)
        assert sorted(texts(second)) == sorted(texts(early))
        assert {(delivery.failures, delivery.crashes) for delivery in second} == {(1, 0)}


@pytest.mark.parametrize("lost", ["the reply", "the command"])
@pytest.mark.full
async def test_a_lost_write_neither_duplicates_nor_loses_a_retry(
    settings: RedisSettings, proxied: RedisSettings, proxy: Proxy, topic: str, state: PartitionState, lost: str
) -> None:
    """C1 C6"""
    await send(settings, *[make_message(topic, f"{number}", f"{number}") for number in range(40)])
    async with open_subscription(proxied, topic, "g", LEASE) as consumer:
        held = await receive(consumer, 40, retry=True)
        await anyio.sleep(1.5)  # lets the pool get an idle connection
        if lost == "the reply":
            proxy.drop("down")
        else:
            proxy.blackhole()
        retries = [Retry(delivery, MINUTE, keep_order=False) for delivery in held]
        with pytest.raises(BrokerUnavailable):
            await consumer.settle(retries)
        assert len(state.delayed()) == (40 if lost == "the reply" else 0)
        proxy.heal()

        async def is_settled() -> bool:  # a worker retries in the same way
            with suppress(BrokerUnavailable):
                await consumer.settle(retries)
                return True
            return False

        await eventually(is_settled)
        if lost == "the command":
            again = await receive(consumer, 40 - len(state.delayed()), retry=True)
            await postpone(consumer, again)
        assert len(state.delayed()) == 40
        assert state.pending() == 0
        state.make_due()
        received = await receive(consumer, 40, retry=True)
        assert Counter(texts(received)) == Counter(f"{number}" for number in range(40))
        assert {delivery.failures for delivery in received} == {1}
        await consumer.settle([Ack(delivery) for delivery in received])
    assert not await drain(settings, topic, 0)


@pytest.mark.full
async def test_network_latency_does_not_make_a_new_owner_deliver_a_retry_early(
    settings: RedisSettings, proxied: RedisSettings, proxy: Proxy, topic: str, state: PartitionState
) -> None:
    """C6"""
    proxied = proxied.model_copy(update={"request_timeout_seconds": 30})
    await send(settings, make_message(topic, "later"))
    async with AsyncExitStack() as first:
        quick = await first.enter_async_context(open_subscription(settings, topic, "g", LEASE))
        (delivery,) = await receive(quick, 1)
        async with open_subscription(proxied, topic, "g", LEASE) as slow:
            assert not await slow.receive(1, max_bytes=1000, wait=timedelta(seconds=1))
            retried_at = time.monotonic()
            await quick.settle([Retry(delivery, timedelta(seconds=4))])
            owner = state.owner()
            proxy.delay(0.2)
            await first.aclose()

            received: list[Delivery] = []

            async def has_new_owner() -> bool:
                received.extend(await slow.receive(1, max_bytes=1000, wait=timedelta(seconds=3)))
                return state.owner() != owner

            await eventually(has_new_owner)

            proxy.heal()
            assert texts(received or await receive(slow, 1, retry=True)) == ["later"]
            assert time.monotonic() - retried_at > 4


async def test_a_consumer_that_lost_its_partition_cannot_delay_a_message(
    settings: RedisSettings, topic: str, state: PartitionState
) -> None:
    """C12: otherwise the new owner would receive the message twice."""
    await send(settings, make_message(topic, "contested"))
    async with open_subscription(settings, topic, "g", LEASE) as late:
        (stale,) = await receive(late, 1)
        state.primary.hincrby(state.keys.state, "token", 1)  # simulates a new owner
        retry = Retry(stale, MINUTE, keep_order=False)
        assert list(await late.settle([retry])) == [retry]
        assert not state.delayed()
