"""Publishing to the embedded broker: confirmations, rejections, duplicates (P1–P6)."""

from __future__ import annotations

import fcntl
import sqlite3
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import anyio
import pytest

from reliamq.spi import Ack, BrokerUnavailable, Confirmation, Durability, InDoubt, Rejection, RejectionReason, TopicSpec
from reliamq_embedded.backend import EmbeddedBackend
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

from .conftest import LEASE, declare, message, publish, receive, soon, texts, topic

pytestmark = pytest.mark.anyio


async def test_a_batch_is_confirmed_in_order_and_arrives_unchanged_in_every_group(backend: EmbeddedBackend) -> None:
    await declare(backend, topic("orders", "billing", "mail"))
    sent = [
        message(f"m{number}", key, headers={"n": f"ü{number}\x00"}) for number, key in enumerate(["a", None, "", "a"])
    ]
    async with (
        backend.publisher() as publisher,
        backend.subscription("orders", "billing", lease=LEASE) as billing,
        backend.subscription("orders", "mail", lease=LEASE) as mail,
    ):
        outcomes = await publisher.send(sent, deadline=soon())
        assert outcomes == [Confirmation(original.id, str(number)) for number, original in enumerate(sent, 1)]
        for consumer in (billing, mail):
            assert [delivery.message for delivery in await receive(consumer)] == sent


@pytest.mark.parametrize("size", [1, 2, 3, 255, 256, 257, 600])
async def test_a_batch_of_any_size_is_stored_whole(backend: EmbeddedBackend, size: int) -> None:
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, *(message(str(number), "k") for number in range(size)))
        assert texts(await receive(consumer, size)) == [str(number) for number in range(size)]


async def test_empty_batches_do_nothing(backend: EmbeddedBackend) -> None:
    await declare(backend)
    async with (
        backend.publisher() as publisher,
        backend.dead_letters() as dead_letters,
        backend.subscription("orders", "g", lease=LEASE) as consumer,
    ):
        assert list(await publisher.send((), deadline=soon())) == []
        assert list(await dead_letters.add((), deadline=soon())) == []
        assert await dead_letters.remove(()) == 0
        assert (
            list(await consumer.settle(())) == list(await consumer.begin(())) == list(await consumer.extend(())) == []
        )
        assert list(await receive(consumer, 0)) == []


async def test_a_known_id_is_confirmed_as_a_duplicate_and_stored_once(backend: EmbeddedBackend) -> None:
    await declare(backend)
    first = message("first")
    second = message("second")
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, first)
        outcomes = await publisher.send([first, second, second], deadline=soon())
        assert outcomes == [
            Confirmation(first.id, "1", duplicate=True),
            Confirmation(second.id, "3"),
            Confirmation(second.id, "3", duplicate=True),
        ]
        assert texts(await receive(consumer)) == ["first", "second"]


async def test_the_same_id_in_two_topics_is_two_messages(backend: EmbeddedBackend) -> None:
    await declare(backend, topic("orders"), topic("mails"))
    async with backend.publisher() as publisher:
        twins = [message(topic=name, id="one") for name in ("orders", "mails")]
        outcomes = await publisher.send(twins, deadline=soon())
        assert outcomes == [Confirmation("one", "1"), Confirmation("one", "1")]


async def test_a_message_without_a_receiving_group_is_rejected_as_unroutable(backend: EmbeddedBackend) -> None:
    await declare(backend, topic("orders"))
    async with backend.storage() as storage:
        await storage.declare([TopicSpec("no-groups", durability=Durability.DEVELOPMENT)])
    good = message("good")
    async with backend.publisher() as publisher:
        outcomes = await publisher.send(
            [message(topic="unknown"), good, message(topic="no-groups"), message(only_group="undeclared")],
            deadline=soon(),
        )
    assert [type(outcome) for outcome in outcomes] == [Rejection, Confirmation, Rejection, Rejection]
    assert {outcome.reason for outcome in outcomes if isinstance(outcome, Rejection)} == {RejectionReason.UNROUTABLE}
    assert "unknown" in outcomes[0].detail  # type: ignore[union-attr]
    assert "undeclared" in outcomes[3].detail  # type: ignore[union-attr]


async def test_a_message_over_the_limit_is_rejected_and_its_neighbors_are_stored(backend: EmbeddedBackend) -> None:
    await declare(backend, topic(max_message_bytes=100))
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        batch = [message("a"), message("x" * 101), message("y" * 99, "k"), message("z" * 99, "kk")]
        outcomes = await publisher.send(batch, deadline=soon())
        assert [type(outcome) for outcome in outcomes] == [Confirmation, Rejection, Confirmation, Rejection]
        assert outcomes[1].reason is RejectionReason.TOO_LARGE  # type: ignore[union-attr]
        assert len(await receive(consumer)) == 2


async def test_a_value_that_sqlite_cannot_hold_is_rejected_alone(backend: EmbeddedBackend) -> None:
    await declare(backend)
    broken = message("broken", headers={"h": "v"}, id="lone surrogate \ud800")
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        outcomes = await publisher.send([message("a"), broken, message("b")], deadline=soon())
        assert [type(outcome) for outcome in outcomes] == [Confirmation, Rejection, Confirmation]
        assert outcomes[1].reason is RejectionReason.INVALID  # type: ignore[union-attr]
        assert texts(await receive(consumer)) == ["a", "b"]


async def test_a_message_for_one_group_is_delivered_to_that_group_alone(backend: EmbeddedBackend) -> None:
    await declare(backend, topic("orders", "billing", "mail"))
    async with (
        backend.publisher() as publisher,
        backend.subscription("orders", "billing", lease=LEASE) as billing,
        backend.subscription("orders", "mail", lease=LEASE) as mail,
    ):
        await publish(publisher, message("all"), message("mail", only_group="mail"), message("more"))
        assert texts(await receive(billing)) == ["all", "more"]
        assert texts(await receive(mail)) == ["all", "mail", "more"]


async def test_a_replayed_message_returns_to_its_group_after_other_messages_of_its_key(
    backend: EmbeddedBackend,
) -> None:
    await declare(backend, topic("orders", "billing", "mail"))
    original = message("original", "k")
    replay = message("original", "k", id=original.id, only_group="mail")
    async with (
        backend.publisher() as publisher,
        backend.subscription("orders", "billing", lease=LEASE) as billing,
        backend.subscription("orders", "mail", lease=LEASE) as mail,
    ):
        await publish(publisher, original)
        for consumer in (billing, mail):
            assert list(await consumer.settle([Ack(delivery) for delivery in await receive(consumer)])) == []
        await publish(publisher, message("later", "k"))
        again = await publisher.send([replay], deadline=soon())
        assert [outcome.duplicate for outcome in again if isinstance(outcome, Confirmation)] == [True]
        await publisher.send([replay], deadline=soon())  # repeated: still one delivery
        assert texts(await receive(billing)) == ["later"]
        (later,) = await receive(mail)
        assert texts([later]) == ["later"]
        assert list(await mail.settle([Ack(later)])) == []
        (again_delivered,) = await receive(mail)
        assert again_delivered.message == original
        assert again_delivered.attempt == 1
        await publisher.send([replay], deadline=soon())  # still unsettled: nothing new
        assert list(await mail.settle([Ack(again_delivered)])) == []
        assert texts(await receive(mail)) == []


async def test_replaying_a_pending_message_does_not_duplicate_it(backend: EmbeddedBackend) -> None:
    await declare(backend)
    original = message("original")
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, original)
        await publisher.send([message("original", id=original.id, only_group="g")], deadline=soon())
        deliveries = await receive(consumer)
        assert texts(deliveries) == ["original"]
        assert list(await consumer.settle([Ack(delivery) for delivery in deliveries])) == []
        assert texts(await receive(consumer)) == []


async def test_concurrent_publishers_share_transactions_and_get_their_own_outcomes(
    backend: EmbeddedBackend,
) -> None:
    await declare(backend)
    results: dict[str, str] = {}
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:

        async def send(name: str) -> None:
            (outcome,) = await publisher.send([message(name, topic="orders" if name != "7" else "no")], deadline=soon())
            results[name] = type(outcome).__name__

        async with anyio.create_task_group() as tasks:
            for number in range(50):
                tasks.start_soon(send, str(number))
        assert results == {str(number): "Rejection" if number == 7 else "Confirmation" for number in range(50)}
        assert len(await receive(consumer)) == 49


async def test_a_cancelled_publisher_leaves_a_message_that_is_stored_once(backend: EmbeddedBackend) -> None:
    await declare(backend)
    sent = message("sent")
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        with anyio.CancelScope() as scope:
            scope.cancel()
            await publisher.send([sent], deadline=soon())
        assert scope.cancelled_caught
        await publish(publisher, sent)
        assert texts(await receive(consumer)) == ["sent"]


# --- a locked file -------------------------------------------------------------------------------------------------


@contextmanager
def held_by_another_process(path: Path) -> Iterator[None]:
    """Hold the write lock as another process would: through a separate open file."""
    with path.with_name(path.name + "-lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


async def test_a_broker_that_cannot_write_before_the_deadline_reports_that_nothing_was_stored(tmp_path: Path) -> None:
    backend = EmbeddedBackend(f"embedded:///{tmp_path}/broker.db")
    await declare(backend)
    waiting = message("waiting")
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        with held_by_another_process(tmp_path / "broker.db"), pytest.raises(BrokerUnavailable, match="nothing was"):
            await publisher.send([waiting], deadline=time.monotonic() + 0.2)
        await publish(publisher, message("after"))
        assert texts(await receive(consumer)) == ["after"], "a message reported as not stored is never stored"


async def test_publishers_wait_for_an_external_transaction(tmp_path: Path) -> None:
    backend = EmbeddedBackend(f"embedded:///{tmp_path}/broker.db")
    await declare(backend)
    external = sqlite3.connect(tmp_path / "broker.db", isolation_level=None)
    async with backend.publisher() as publisher, anyio.create_task_group() as tasks:
        external.execute("BEGIN IMMEDIATE")
        tasks.start_soon(publish, publisher, message())
        await anyio.wait_all_tasks_blocked()
        (stored,) = external.execute("SELECT count(*) FROM message").fetchone()
        external.execute("ROLLBACK")
    external.close()
    assert stored == 0


async def test_an_external_transaction_that_never_ends_raises_a_clear_error(tmp_path: Path) -> None:
    backend = EmbeddedBackend(f"embedded:///{tmp_path}/broker.db?patience_seconds=3")
    await declare(EmbeddedBackend(backend.url))
    external = sqlite3.connect(tmp_path / "broker.db", isolation_level=None)
    async with backend.publisher() as publisher:
        external.execute("BEGIN IMMEDIATE")
        with pytest.raises(BrokerUnavailable, match="another process holds"):
            await publisher.send([message()], deadline=soon())
        external.execute("ROLLBACK")
        await publish(publisher, message())
    external.close()


async def test_a_commit_that_is_not_finished_by_the_deadline_is_in_doubt(tmp_path: Path) -> None:
    """A write that has started cannot be withdrawn. A trigger delays the INSERT."""
    backend = EmbeddedBackend(f"embedded:///{tmp_path}/broker.db")
    await declare(backend)
    may_continue = threading.Event()

    def slow_down(connection: sqlite3.Connection) -> None:
        connection.create_function("pause", 0, lambda: may_continue.wait(TIMEOUT_SECONDS))
        connection.execute("CREATE TEMP TRIGGER slow AFTER INSERT ON message BEGIN SELECT pause(); END")

    slow = message("slow")
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await backend._database.read(slow_down)

        async def send() -> object:
            with suppress(BrokerUnavailable):  # on a busy machine, the deadline can pass before the write starts
                return await publisher.send([slow], deadline=time.monotonic() + 0.3)

        outcomes = await eventually(send)
        assert [type(outcome) for outcome in outcomes] == [InDoubt]
        may_continue.set()
        outcomes = await publisher.send([slow], deadline=soon())
        assert outcomes == [Confirmation(slow.id, "1", duplicate=True)]
        assert texts(await receive(consumer)) == ["slow"]


async def test_a_message_replayed_to_several_groups_reaches_each_of_them(backend: EmbeddedBackend) -> None:
    """C5: stored once for the first group, it belongs to the second as well."""
    await declare(backend, topic("orders", "a", "b"))
    async with backend.publisher() as publisher:
        await publish(publisher, message("replayed", id="x", only_group="a"))
        await publish(publisher, message("replayed", id="x", only_group="b"))

    for group in ("a", "b"):
        async with backend.subscription("orders", group, lease=LEASE) as consumer:
            assert [delivery.message.only_group for delivery in await receive(consumer)] == [group]


@pytest.mark.parametrize("field", ["id", "type", "source", "content_type"])
async def test_a_nul_is_refused_and_its_neighbors_are_stored(backend: EmbeddedBackend, field: str) -> None:
    """P2"""
    await declare(backend)
    bad = replace(message("bad"), **{field: "a\0b"})  # type: ignore[arg-type]  # all of them are text
    async with backend.publisher() as publisher:
        for _ in range(2):
            outcomes = await publisher.send([message("0"), bad, message("2")], deadline=soon())
            assert [type(outcome) for outcome in outcomes] == [Confirmation, Rejection, Confirmation]
