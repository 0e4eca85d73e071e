"""`send_in_waves` keeps the key order on brokers that confirm messages asynchronously (P5)."""

from __future__ import annotations

import time
from collections.abc import Sequence
from datetime import UTC, datetime

import anyio
import pytest

from reliamq.parts.chains import send_in_waves
from reliamq.spi import BrokerUnavailable, Confirmation, InDoubt, Message, Outcome, Rejection, RejectionReason

pytestmark = pytest.mark.anyio
BEHIND = RejectionReason.BEHIND


def message(key: str | None, number: int) -> Message:
    return Message(
        topic="t",
        body=b"",
        id=f"{key}{number}",
        type="Thing",
        source="s",
        time=datetime.now(UTC),
        key=None if key is None else key.encode(),
    )


class Broker:
    """Confirms every message, unless `answers` has an outcome or an error for its id."""

    def __init__(self, **answers: Outcome | Exception) -> None:
        self.answers = answers
        self.waves = list[list[str]]()

    async def send(self, batch: Sequence[Message]) -> Sequence[Outcome]:
        self.waves.append([sent.id for sent in batch])
        await anyio.lowlevel.checkpoint()
        outcomes = []
        for sent in batch:
            answer = self.answers.get(sent.id, Confirmation(sent.id))
            if isinstance(answer, Exception):
                raise answer
            outcomes.append(answer)
        return outcomes


def distant_deadline() -> float:
    return time.monotonic() + 3600


BATCH = [message("a", 0), message("b", 0), message("a", 1), message(None, 0), message("a", 2), message("b", 1)]


async def test_each_wave_has_one_message_of_a_key() -> None:
    broker = Broker()

    outcomes = await send_in_waves(broker.send, BATCH, distant_deadline())

    assert [outcome.message_id for outcome in outcomes] == [sent.id for sent in BATCH]
    assert broker.waves == [["a0", "b0", "None0"], ["a1", "b1"], ["a2"]]


@pytest.mark.parametrize(
    "failure", [Rejection("a1", RejectionReason.TOO_LARGE, "no"), InDoubt("a1", "no reply")], ids=["rejected", "doubt"]
)
async def test_a_key_stops_at_its_first_unconfirmed_message(failure: Outcome) -> None:
    broker = Broker(a1=failure)

    outcomes = await send_in_waves(broker.send, BATCH, distant_deadline())

    assert outcomes[2] == failure
    assert [outcome.message_id for outcome in outcomes if isinstance(outcome, Confirmation)] == [
        "a0",
        "b0",
        "None0",
        "b1",
    ]
    assert isinstance(outcomes[4], Rejection)
    assert outcomes[4].reason is BEHIND


async def test_an_outage_between_waves_keeps_the_earlier_confirmations() -> None:
    outcomes = await send_in_waves(Broker(a1=BrokerUnavailable("b", "gone")).send, BATCH, distant_deadline())

    reasons = {outcome.message_id: outcome.reason for outcome in outcomes if isinstance(outcome, Rejection)}
    assert reasons == {"a1": RejectionReason.UNAVAILABLE, "b1": RejectionReason.UNAVAILABLE, "a2": BEHIND}


async def test_an_outage_before_the_first_wave_raises() -> None:
    with pytest.raises(BrokerUnavailable):
        await send_in_waves(Broker(a0=BrokerUnavailable("b", "gone")).send, BATCH, distant_deadline())


async def test_no_wave_but_the_first_begins_after_the_deadline() -> None:
    broker = Broker()

    outcomes = await send_in_waves(broker.send, BATCH, time.monotonic())

    assert broker.waves == [["a0", "b0", "None0"]]
    late = [outcome for outcome in outcomes if isinstance(outcome, Rejection)]
    assert [outcome.message_id for outcome in late] == ["a1", "a2", "b1"]
    assert all(outcome.reason is BEHIND for outcome in late)


async def test_an_empty_batch_sends_nothing() -> None:
    broker = Broker()

    assert list(await send_in_waves(broker.send, [], distant_deadline())) == []
    assert broker.waves == []
