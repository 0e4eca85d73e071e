"""Consuming from the embedded broker: order, leases, retries, releases (C1–C10)."""

from __future__ import annotations

import itertools
import sqlite3
import threading
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from datetime import timedelta
from pathlib import Path

import anyio
import pytest

from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    ConfigurationError,
    Delivery,
    Durability,
    GroupSpec,
    Publisher,
    Release,
    Retry,
    Subscription,
    TopicSpec,
)
from reliamq_embedded.backend import EmbeddedBackend
from tests.support.timeouts import TIMEOUT_SECONDS

from .conftest import LEASE, Clock, declare, message, publish, receive, soon, texts, topic

pytestmark = pytest.mark.anyio


async def test_a_key_stays_with_its_consumer_and_does_not_block_other_keys(backend: EmbeddedBackend) -> None:
    await declare(backend)
    async with (
        backend.publisher() as publisher,
        backend.subscription("orders", "g", lease=LEASE) as first,
        backend.subscription("orders", "g", lease=LEASE) as second,
    ):
        await publish(publisher, message("a1", "a"), message("a2", "a"), message("b1", "b"), message("n1"))
        held = list(await receive(first, 1))
        assert texts(held) == ["a1"]
        assert texts(await receive(second)) == ["b1", "n1"]
        await publish(publisher, message("a3", "a"))
        assert texts(await receive(second)) == []
        await first.settle([Ack(held[0])])
        assert texts(await receive(second)) == ["a2", "a3"]


async def test_a_consumer_can_receive_more_messages_of_a_key_that_it_holds(backend: EmbeddedBackend) -> None:
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, *(message(f"a{number}", "a") for number in range(3)))
        taken = [text for _ in range(4) for text in texts(await receive(consumer, 1))]
        assert taken == ["a0", "a1", "a2"]


async def test_a_blocked_key_with_a_long_backlog_does_not_block_other_keys(backend: EmbeddedBackend) -> None:
    await declare(backend)
    async with (
        backend.publisher() as publisher,
        backend.subscription("orders", "g", lease=LEASE) as first,
        backend.subscription("orders", "g", lease=LEASE) as second,
    ):
        await publish(publisher, *(message(f"a{number}", "a") for number in range(3_000)), message("b", "b"))
        held = await receive(first, 1)
        assert texts(await receive(second, 10, wait=TIMEOUT_SECONDS)) == ["b"]
        await first.settle([Ack(held[0])])
        rest = [text for _ in range(3) for text in texts(await receive_and_ack(second, 1_000))]
        assert rest == [f"a{number}" for number in range(1, 3_000)]


async def receive_and_ack(consumer: Subscription, limit: int) -> Sequence[Delivery]:
    deliveries = await receive(consumer, limit)
    assert list(await consumer.settle([Ack(delivery) for delivery in deliveries])) == []
    return deliveries


async def test_a_blocking_retry_blocks_only_its_key(backend: EmbeddedBackend, clock: Clock) -> None:
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, message("a1", "a"), message("a2", "a"), message("b1", "b"))
        a1, a2, b1 = await receive(consumer)
        late = await consumer.settle([Retry(a1, timedelta(seconds=60)), Ack(b1)])
        assert list(late) == []
        assert list(await consumer.settle([Ack(a2)])) == [Ack(a2)], "it was revoked together with a1"
        await publish(publisher, message("a3", "a"), message("b2", "b"))
        assert texts(await receive_and_ack(consumer, 10)) == ["b2"]
        clock.advance(59)
        assert texts(await receive(consumer)) == []
        clock.advance(1)
        again = await receive(consumer)
        assert [
            (delivery.message.body, delivery.failures, delivery.crashes, delivery.redelivered) for delivery in again
        ] == [
            (b"a1", 1, 0, False),
            (b"a2", 0, 0, False),
            (b"a3", 0, 0, False),
        ]


async def test_a_non_blocking_retry_returns_after_the_other_messages_of_its_key(
    backend: EmbeddedBackend, clock: Clock
) -> None:
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, *(message(f"a{number}", "a") for number in range(1, 4)))
        (a1,) = await receive(consumer, 1)
        await consumer.settle([Retry(a1, timedelta(), keep_order=False)])
        order = [text for _ in range(3) for text in texts(await receive_and_ack(consumer, 1))]
        assert order == ["a2", "a3", "a1"]


async def test_a_pending_non_blocking_retry_does_not_block_its_key(backend: EmbeddedBackend, clock: Clock) -> None:
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, message("a1", "a"))
        (a1,) = await receive(consumer)
        await consumer.settle([Retry(a1, timedelta(seconds=20), keep_order=False)])
        await publish(publisher, message("a2", "a"))
        (a2,) = await receive(consumer)
        assert texts([a2]) == ["a2"]
        clock.advance(21)
        assert texts(await receive(consumer)) == [], "a2 is being handled, so a1 waits for it"
        await consumer.settle([Ack(a2)])
        (again,) = await receive(consumer)
        assert (again.message.body, again.attempt) == (b"a1", 2)


async def test_a_non_blocking_retry_precedes_a_later_blocking_retry(backend: EmbeddedBackend, clock: Clock) -> None:
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, message("a1", "a"))
        (a1,) = await receive(consumer)
        await consumer.settle([Retry(a1, timedelta(seconds=5), keep_order=False)])
        await publish(publisher, message("a2", "a"))
        (a2,) = await receive(consumer)
        await consumer.settle([Retry(a2, timedelta(seconds=60))])
        clock.advance(6)
        assert texts(await receive_and_ack(consumer, 10)) == ["a1"]
        clock.advance(60)
        assert texts(await receive(consumer)) == ["a2"]


async def test_an_uncounted_retry_does_not_increase_the_attempt(backend: EmbeddedBackend) -> None:
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, message("m"))
        attempts = []
        for counts in (True, False, True, True):
            (delivery,) = await receive(consumer)
            attempts.append(delivery.attempt)
            await consumer.settle([Retry(delivery, timedelta(), counts=counts, reason='with "quotes" and \u2028')])
        assert attempts == [1, 2, 2, 3]


@pytest.mark.parametrize("keep_order", [True, False])
@pytest.mark.parametrize("joins_later", [True, False])
async def test_setting_the_clock_back_does_not_delay_a_retry(
    backend: EmbeddedBackend, clock: Clock, *, joins_later: bool, keep_order: bool
) -> None:
    await declare(backend)
    async with AsyncExitStack() as stack:
        publisher = await stack.enter_async_context(backend.publisher())
        worker = await stack.enter_async_context(backend.subscription("orders", "g", lease=LEASE))
        await publish(publisher, message("a", "ada"))
        (delivery,) = await receive(worker)
        await worker.settle([Retry(delivery, timedelta(seconds=10), keep_order=keep_order)])
        assert await receive(worker) == ()
        clock.advance(-3600)

        if joins_later:
            worker = await stack.enter_async_context(backend.subscription("orders", "g", lease=LEASE))
        assert await receive(worker) == ()
        clock.advance(11)
        assert texts(await receive(worker)) == ["a"]


async def test_a_retry_delay_survives_when_all_clients_close(file_url: str, clock: Clock) -> None:
    backend = EmbeddedBackend(file_url, clock=clock)
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, message("m", "k"))
        (delivery,) = await receive(consumer)
        await consumer.settle([Retry(delivery, timedelta(days=3))])
    clock.advance(3 * 86_400 - 1)
    async with backend.subscription("orders", "g", lease=LEASE) as consumer:
        assert texts(await receive(consumer)) == []
        clock.advance(2)
        assert [delivery.failures for delivery in await receive(consumer)] == [1]


async def test_a_released_message_keeps_its_position_and_counts_no_attempt(backend: EmbeddedBackend) -> None:
    await declare(backend)
    async with (
        backend.publisher() as publisher,
        backend.subscription("orders", "g", lease=LEASE) as first,
        backend.subscription("orders", "g", lease=LEASE) as second,
    ):
        await publish(publisher, message("a1", "a"), message("a2", "a"), message("b1", "b"))
        a1, a2, b1 = await receive(first)
        assert list(await first.settle([Release(a2), Release(b1), Release(a1)])) == []
        redelivered = await receive(second)
        assert [(delivery.message.body, delivery.attempt, delivery.redelivered) for delivery in redelivered] == [
            (b"a1", 1, False),
            (b"a2", 1, False),
            (b"b1", 1, False),
        ]


async def test_closing_a_subscription_releases_its_messages_immediately(backend: EmbeddedBackend) -> None:
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as other:
        await publish(publisher, message("a1", "a"), message("a2", "a"), message("n"))
        async with backend.subscription("orders", "g", lease=LEASE) as leaving:
            assert len(await receive(leaving)) == 3
            assert texts(await receive(other)) == []
        redelivered = await receive(other)
        assert [(delivery.message.body, delivery.attempt, delivery.redelivered) for delivery in redelivered] == [
            (b"a1", 1, False),
            (b"a2", 1, False),
            (b"n", 1, False),
        ]


async def test_an_expired_lease_causes_a_redelivery_and_a_late_ack_changes_nothing(
    backend: EmbeddedBackend, clock: Clock
) -> None:
    await declare(backend)
    async with (
        backend.publisher() as publisher,
        backend.subscription("orders", "g", lease=LEASE) as slow,
        backend.subscription("orders", "g", lease=LEASE) as quick,
    ):
        await publish(publisher, message("a1", "a"))
        (late,) = await receive(slow)
        clock.advance(LEASE.total_seconds() + 1)
        (again,) = await receive(quick)
        assert (again.message, again.redelivered, again.attempt) == (late.message, True, 1)
        assert list(await slow.extend([late])) == list(await slow.begin([late])) == []
        for settlement in (Ack(late), Release(late), Retry(late, timedelta())):
            assert list(await slow.settle([settlement])) == [settlement]
        assert list(await quick.extend([again])) == [again]
        assert list(await quick.settle([Ack(again)])) == []
        assert list(await quick.settle([Ack(again)])) == [], "settling twice is the same as once"
        assert list(await slow.settle([Ack(late)])) == [Ack(late)]


async def test_an_ack_after_the_lease_expired_counts_until_the_message_is_redelivered(
    backend: EmbeddedBackend, clock: Clock
) -> None:
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, message("m"))
        (delivery,) = await receive(consumer)
        clock.advance(100)
        assert list(await consumer.settle([Ack(delivery)])) == []
        assert texts(await receive(consumer)) == []


async def test_an_expired_lease_also_revokes_later_messages_of_its_key(backend: EmbeddedBackend, clock: Clock) -> None:
    await declare(backend)
    async with (
        backend.publisher() as publisher,
        backend.subscription("orders", "g", lease=LEASE) as slow,
        backend.subscription("orders", "g", lease=LEASE) as quick,
    ):
        await publish(publisher, message("a1", "a"), message("a2", "a"))
        _, a2 = await receive(slow)
        clock.advance(20)
        assert list(await slow.extend([a2])) == [a2]
        clock.advance(11)
        assert texts(await receive(quick)) == ["a1", "a2"]
        assert list(await slow.settle([Ack(a2)])) == [Ack(a2)]


async def test_extending_keeps_a_slow_handlers_message(backend: EmbeddedBackend, clock: Clock) -> None:
    await declare(backend)
    async with (
        backend.publisher() as publisher,
        backend.subscription("orders", "g", lease=LEASE) as slow,
        backend.subscription("orders", "g", lease=LEASE) as other,
    ):
        await publish(publisher, message("m"))
        (delivery,) = await receive(slow)
        for _ in range(5):
            clock.advance(20)
            assert list(await slow.extend([delivery])) == [delivery]
            assert texts(await receive(other)) == []
        assert list(await slow.settle([Ack(delivery)])) == []


async def test_a_started_but_unsettled_attempt_counts_as_a_crash(backend: EmbeddedBackend, clock: Clock) -> None:
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, message("m"))
        seen = []
        for start in (False, True, True, False):
            (delivery,) = await receive(consumer)
            seen.append((delivery.attempt, delivery.crashes, delivery.redelivered))
            if start:
                assert list(await consumer.begin([delivery])) == [delivery]
            clock.advance(31)
        assert seen == [(1, 0, False), (1, 0, True), (2, 1, True), (3, 2, True)]
        (delivery,) = await receive(consumer)
        assert delivery.crashes == 2, "delivered but never started: no crash"


async def test_failures_and_crashes_add_up(backend: EmbeddedBackend, clock: Clock) -> None:
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, message("m", "k"))
        (delivery,) = await receive(consumer)
        await consumer.begin([delivery])
        await consumer.settle([Retry(delivery, timedelta())])
        (delivery,) = await receive(consumer)
        assert (delivery.failures, delivery.crashes) == (1, 0), "a start that was settled is no crash"
        await consumer.begin([delivery])
        clock.advance(31)
        (delivery,) = await receive(consumer)
        assert (delivery.failures, delivery.crashes, delivery.attempt) == (1, 1, 3)


# --- limits and waiting --------------------------------------------------------------------------------------------


async def test_receive_respects_its_limits_but_returns_at_least_one_message(backend: EmbeddedBackend) -> None:
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, *(message(f"{number}" * 1_000, key) for number, key in enumerate("aabbbc")))

        async def take(limit: int, max_bytes: int) -> list[str]:
            deliveries = await consumer.receive(limit, max_bytes=max_bytes, wait=timedelta())
            return [text[0] for text in texts(deliveries)]

        assert await take(10, 10) == ["0"]
        assert await take(10, 2_500) == ["1", "2"]
        assert await take(1, 10_000) == ["3"]
        assert await take(10, 10_000) == ["4", "5"]


async def test_limits_also_apply_to_messages_that_were_blocked(backend: EmbeddedBackend) -> None:
    await declare(backend)
    async with (
        backend.publisher() as publisher,
        backend.subscription("orders", "g", lease=LEASE) as first,
        backend.subscription("orders", "g", lease=LEASE) as second,
    ):
        await publish(
            publisher, *(message(f"{key}{number}" * 500, key) for number, key in itertools.product(range(4), "ab"))
        )
        held = await receive(first, 2)
        assert texts(await receive(second)) == []
        await first.settle([Ack(delivery) for delivery in held])
        deliveries = await second.receive(10, max_bytes=2_500, wait=timedelta())
        assert [text[:2] for text in texts(deliveries)] == ["a1", "b1"]
        await second.settle([Ack(delivery) for delivery in deliveries])
        deliveries = await second.receive(3, max_bytes=100_000, wait=timedelta())
        assert [text[:2] for text in texts(deliveries)] == ["a2", "b2", "a3"]


async def test_a_waiting_receiver_is_woken_by_a_publish(backend: EmbeddedBackend) -> None:
    await declare(backend)
    async with (
        backend.publisher() as publisher,
        backend.subscription("orders", "g", lease=LEASE) as consumer,
        anyio.create_task_group() as tasks,
    ):
        tasks.start_soon(_publish_when_blocked, publisher)
        with anyio.fail_after(TIMEOUT_SECONDS):
            assert texts(await receive(consumer, wait=3600)) == ["news"]


async def _publish_when_blocked(publisher: Publisher) -> None:
    await anyio.wait_all_tasks_blocked()
    await publish(publisher, message("news"))


async def test_a_waiting_receiver_is_woken_by_another_backend_on_the_same_file(file_url: str) -> None:
    """Another connection simulates another process, whose commits are found by polling."""
    backend = EmbeddedBackend(file_url)
    other = EmbeddedBackend(f"{file_url}?patience_seconds=20")
    await declare(backend)
    async with (
        other.publisher() as publisher,
        backend.subscription("orders", "g", lease=LEASE) as consumer,
        anyio.create_task_group() as tasks,
    ):
        tasks.start_soon(_publish_when_blocked, publisher)
        with anyio.fail_after(TIMEOUT_SECONDS):
            assert texts(await receive(consumer, wait=3600)) == ["news"]


@pytest.mark.usefixtures("virtual_time")
async def test_a_waiting_receiver_gets_a_delayed_message_when_it_is_due(url: str) -> None:
    backend = EmbeddedBackend(url)
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, message("m"))
        (delivery,) = await receive(consumer)
        start = time.monotonic()
        await consumer.settle([Retry(delivery, timedelta(seconds=10))])
        assert texts(await receive(consumer, wait=3600)) == ["m"]
        assert time.monotonic() - start == pytest.approx(10, abs=1)


@pytest.mark.usefixtures("virtual_time")
async def test_a_waiting_receiver_gets_a_message_whose_lease_expired(url: str) -> None:
    backend = EmbeddedBackend(url)
    await declare(backend)
    async with (
        backend.publisher() as publisher,
        backend.subscription("orders", "g", lease=LEASE) as silent,
        backend.subscription("orders", "g", lease=LEASE) as consumer,
    ):
        await publish(publisher, message("m"))
        assert len(await receive(silent)) == 1
        assert [delivery.redelivered for delivery in await receive(consumer, wait=TIMEOUT_SECONDS)] == [True]


async def test_a_cancelled_receive_releases_its_messages(url: str) -> None:
    """Whenever the call is cancelled, the next consumer gets the messages before their lease expires."""
    backend = EmbeddedBackend(url)
    await declare(backend)
    async with (
        backend.publisher() as publisher,
        backend.subscription("orders", "g", lease=LEASE) as cancelled,
        backend.subscription("orders", "g", lease=LEASE) as consumer,
    ):
        await publish(publisher, *(message(str(number), "k") for number in range(20)))
        for pause in range(20):
            with anyio.move_on_after(pause / 10_000):
                deliveries = await receive(cancelled, 5)
                await cancelled.settle([Release(delivery) for delivery in deliveries])
        received = await receive(consumer, 20, wait=TIMEOUT_SECONDS)
        assert texts(received)[: len(received)] == [str(number) for number in range(len(received))]
        while len(received) < 20:
            await consumer.settle([Release(delivery) for delivery in received])
            with anyio.fail_after(TIMEOUT_SECONDS):
                received = await receive(consumer, 20, wait=5)
        assert [(delivery.attempt, delivery.redelivered) for delivery in received] == [(1, False)] * 20


async def test_an_idle_receive_writes_nothing(file_url: str, tmp_path: Path) -> None:
    backend = EmbeddedBackend(file_url)
    await declare(backend)
    async with backend.subscription("orders", "g", lease=LEASE) as consumer:
        await receive(consumer)
        wal = tmp_path / "broker.db-wal"
        before = (wal.stat().st_mtime_ns, wal.stat().st_size)
        assert texts(await receive(consumer, wait=0.5)) == []
        assert (wal.stat().st_mtime_ns, wal.stat().st_size) == before


# --- groups ----------------------------------------------------------------------------------------------------------


async def test_a_group_receives_earlier_messages_unless_it_starts_at_the_latest(
    backend: EmbeddedBackend,
) -> None:
    await declare(backend)
    async with backend.publisher() as publisher:
        await publish(publisher, message("old", "k"))
        await declare(backend, topic("orders", "g", "late"))
        async with backend.storage() as storage:
            latest = TopicSpec("orders", (GroupSpec("new", "latest"),), Durability.DEVELOPMENT)
            assert await storage.declare([latest]) == []
        await publish(publisher, message("new", "k"))
        for group, expected in {"g": ["old", "new"], "late": ["old", "new"], "new": ["new"]}.items():
            async with backend.subscription("orders", group, lease=LEASE) as consumer:
                assert texts(await receive(consumer)) == expected


async def test_a_group_that_is_not_declared_cannot_be_joined(backend: EmbeddedBackend) -> None:
    await declare(backend)
    for name, group in (("orders", "undeclared"), ("nothing", "g")):
        with pytest.raises(BrokerUnavailable, match="declare it"):
            async with backend.subscription(name, group, lease=LEASE):
                pytest.fail("it was joined")
    with pytest.raises(ConfigurationError, match="lease"):
        async with backend.subscription("orders", "g", lease=timedelta()):
            pytest.fail("it was joined")


async def test_topics_do_not_mix(backend: EmbeddedBackend) -> None:
    await declare(backend, topic("orders"), topic("mails"))
    async with (
        backend.publisher() as publisher,
        backend.subscription("orders", "g", lease=LEASE) as orders,
        backend.subscription("mails", "g", lease=LEASE) as mails,
    ):
        batch = [
            message(f"{name}{number}", "k", topic=name)
            for number, name in itertools.product(range(3), ("orders", "mails"))
        ]
        outcomes = await publisher.send(batch, deadline=soon())
        assert [outcome.message_id for outcome in outcomes] == [sent.id for sent in batch]
        assert texts(await receive(orders)) == ["orders0", "orders1", "orders2"]
        assert texts(await receive(mails)) == ["mails0", "mails1", "mails2"]


async def test_settling_twice_in_one_batch_is_settling_once(backend: EmbeddedBackend) -> None:
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, message("m", "k"))
        (delivery,) = await receive(consumer)
        twice = [Retry(delivery, timedelta()), Retry(delivery, timedelta()), Ack(delivery)]
        assert list(await consumer.settle(twice)) == []
        (again,) = await receive(consumer)
        assert again.failures == 1


async def test_a_stale_receipt_does_not_affect_the_current_delivery(backend: EmbeddedBackend) -> None:
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, message("m"))
        (old,) = await receive(consumer)
        await consumer.settle([Release(old)])
        (new,) = await receive(consumer)
        assert list(await consumer.begin([old, new])) == list(await consumer.extend([old, new])) == [new]
        assert list(await consumer.settle([Ack(old), Retry(new, timedelta())])) == [], "old was settled before"
        assert [delivery.failures for delivery in await receive(consumer)] == [1]


async def test_messages_of_an_in_doubt_receive_are_not_overtaken(tmp_path: Path) -> None:
    """C3: the consumer never saw the message, so it must not own the key. A trigger delays the claim."""
    backend = EmbeddedBackend(f"embedded:///{tmp_path}/broker.db?patience_seconds=3")
    await declare(EmbeddedBackend(backend.url))
    may_continue = threading.Event()

    def slow_down(connection: sqlite3.Connection) -> None:
        connection.create_function("pause", 0, lambda: may_continue.wait(TIMEOUT_SECONDS))
        connection.execute("CREATE TEMP TRIGGER slow AFTER UPDATE ON group_ BEGIN SELECT pause(); END")

    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, message("first", "k"))
        await backend._database.read(slow_down)
        with pytest.raises(BrokerUnavailable, match="not finished"):
            await receive(consumer)
        may_continue.set()
        await publish(publisher, message("second", "k"))
        assert texts(await receive(consumer)) == ["first", "second"]
