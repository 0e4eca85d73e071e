"""A key with many rows delays other topics by only a few of the broker's round trips, and keeps its order (O3)."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Sequence

import pytest
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from reliamq import outbox
from reliamq.outbox import SqlOutboxStore, topic_backoff
from reliamq.parts.chains import send_in_waves
from reliamq.spi import BrokerUnavailable, InDoubt, Message, Outcome, Rejection, RejectionReason
from reliamq.topics import Topic
from tests.support.databases import servers_in_full
from tests.support.outbox import Order, Recorder, add, drain, first_occurrences

pytestmark = pytest.mark.anyio
HOT_ROWS = 500
refunds = Topic("refunds", Order, key=lambda order: order.account)


class WaveBroker(Recorder):
    """Sends in waves, except for the topic "refunds". `calls` counts its round trips."""

    def __init__(self, decide: Callable[[Message], Outcome | None] = lambda _: None) -> None:
        super().__init__(decide)
        self.before_round_trip: dict[int, Callable[[], Awaitable[None]]] = {}
        self.round_trip_of: dict[str, int] = {}

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        waved = [message for message in batch if message.topic != refunds.name]
        outcomes = [*await send_in_waves(self._round_trip, waved, deadline)]
        if pipelined := [message for message in batch if message.topic == refunds.name]:
            outcomes += await self._round_trip(pipelined)

        by_id = {outcome.message_id: outcome for outcome in outcomes}
        return [by_id[message.id] for message in batch]

    async def _round_trip(self, messages: Sequence[Message]) -> Sequence[Outcome]:
        if action := self.before_round_trip.pop(self.calls, None):
            await action()
        self.round_trip_of |= {message.id: self.calls for message in messages}
        return await super().send(messages, deadline=0, chained=True)


async def add_refunds(engine: AsyncEngine, count: int) -> list[str]:
    async with AsyncSession(engine) as session, session.begin():
        return [outbox.add(session, refunds, Order(account="refunded", number=number)) for number in range(count)]


@servers_in_full
@pytest.mark.parametrize("added_at", [0, 200])
async def test_another_topic_waits_for_few_of_the_round_trips_of_a_hot_key(
    engine: AsyncEngine, store: SqlOutboxStore, added_at: int
) -> None:
    await add(engine, *(("hot", number) for number in range(HOT_ROWS)))
    broker = WaveBroker()
    added: list[str] = []

    async def add_refund() -> None:
        added.extend(await add_refunds(engine, 1))

    broker.before_round_trip[added_at] = add_refund
    await drain(store, broker, batch=2000)

    assert broker.round_trip_of[added[0]] - added_at <= HOT_ROWS // 5
    assert broker.numbers("hot") == list(range(HOT_ROWS))
    assert broker.calls == HOT_ROWS + 1


async def test_a_hot_key_fills_whole_batches_if_its_topic_is_not_sent_in_waves(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    await add(engine, ("ada", 0))
    await add_refunds(engine, HOT_ROWS)
    broker = WaveBroker()

    await drain(store, broker, batch=2000)

    assert broker.numbers("refunded") == list(range(HOT_ROWS))
    assert broker.calls <= 3  # one for the order, and the topic's first batch shows how it is sent


@servers_in_full
@pytest.mark.parametrize("seed", range(3))
async def test_hot_keys_keep_their_order_with_several_relays_and_a_failing_broker(
    engine: AsyncEngine, store: SqlOutboxStore, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topic_backoff, "MAX_BACKOFF_SECONDS", 0.01)
    monkeypatch.setattr("reliamq.outbox.store.retry_seconds", lambda _attempts: 0.01)
    generator = random.Random(seed)
    entries = [(generator.choice("aaaabbc"), number) for number in range(300)]
    await add(engine, *entries)
    failing = set(generator.sample(range(len(entries)), 12))

    def fail_once(message: Message) -> Outcome | None:
        number = Order.model_validate_json(message.body).number
        if number not in failing:
            return None

        failing.remove(number)
        if number % 4 == 0:
            raise BrokerUnavailable("test://", "injected by the test")
        if number % 4 == 1:
            return Rejection(message.id, RejectionReason.INVALID, "injected by the test")
        if number % 4 == 2:
            brokers[0].stored.append(message)
        return InDoubt(message.id, "injected by the test")

    brokers = [WaveBroker(fail_once), WaveBroker(fail_once)]
    brokers[1].stored = brokers[0].stored
    await drain(store, *brokers, batch=generator.choice([100, 2000]))

    for account in "abc":
        assert first_occurrences(brokers[0].numbers(account)) == [number for key, number in entries if key == account]
